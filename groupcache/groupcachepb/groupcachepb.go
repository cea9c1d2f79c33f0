// Package groupcachepb defines the request and response messages of a
// groupcache.ProtoGetter. It re-exports
// [github.com/golang/groupcache/groupcachepb] with type aliases, so that a
// migrating program only has to replace one import prefix.
package groupcachepb

import original "github.com/golang/groupcache/groupcachepb"

type (
	// A GetRequest requests the value of a key in a group.
	GetRequest = original.GetRequest

	// A GetResponse contains the value for a GetRequest.
	GetResponse = original.GetResponse
)
