// Package singleflight suppresses duplicate function calls. It re-exports
// github.com/golang/groupcache/singleflight with a type alias, so that a
// migrating program only has to replace one import prefix.
package singleflight

import original "github.com/golang/groupcache/singleflight"

// A Group runs at most one function at a time for each key. Concurrent calls to
// Do with the same key wait for that function and receive its results. The zero
// value is ready to use.
type Group = original.Group
