// Package databases runs the code of docs/DATABASES.md against temporary
// PostgreSQL and MariaDB servers, with callers that hang up, locked rows and
// frozen servers. It also runs the program of docs/GETTING_STARTED.md. It is a
// separate module:
//
//	PEERCACHE_TESTS=process go -C test/databases test -parallel 8 .
package databases
