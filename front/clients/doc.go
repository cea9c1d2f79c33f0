// Package clients tests package front against popular client libraries. It is a
// separate module so that programs that import peercache do not depend on those
// libraries.
package clients
