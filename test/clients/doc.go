// Package clients tests package front against popular client libraries. It is a
// separate module, which keeps the client libraries out of peercache's own
// dependencies.
package clients
