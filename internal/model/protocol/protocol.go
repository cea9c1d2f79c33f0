// Package protocol is what peers say to each other: the numbers of operations and replies,
// and the body of each. It sends nothing and waits for nothing.
package protocol

import (
	"fmt"
)

// Operations that one node asks of another. The numbers are fixed for ever.
const (
	OpView            = 1  // the members, once they differ from what the asker knows
	OpPing            = 2  // nothing: to see whether an answer comes
	OpGet             = 3  // what is held of a key, loaded if need be
	OpDelegatedResult = 4  // the outcome of a load that was lent to the asker
	OpGetMany         = 5  // opGet for several keys
	OpWrite           = 6  // writes to be stamped
	OpApply           = 7  // entries that their stamper sends to the other owners
	OpPrepare         = 8  // whether conditional writes may be committed
	OpClear           = 9  // a cache to be cleared in some shards
	OpWatermark       = 10 // clear floors that their stamper sends to the other owners
	OpSync            = 11 // all that is held of some shards
	OpAwaitHandoff    = 12 // nothing: answered when the asker, which is leaving, is needed no more
	OpCompare         = 13 // how far the asker is with shards that both hold
	OpHotKeys         = 14 // keys that were read where reads go
	OpForward         = 15 // a request for another member, which its sender does not reach
	OpPacket          = 16 // a packet of gossip, where it does not go directly
	OpLimits          = 17 // the bounds of the asker's caches
	OpExtendDeadline  = 18 // until when a large write that came late may be stamped
	OpAttempts        = 19 // what became of earlier attempts of writes
	OpDialBack        = 20 // whether the asker is reached at the address that it announces
	OpScan            = 21 // keys of a cache that have a value, or how many there are
	OpReport          = 22 // what the receiver says of itself to people, or has of a key
	OpSnapshot        = 23 // all that is held of some shards, for a snapshot
	OpRestore         = 24 // what a snapshot has of a shard
	OpLease           = 25 // the lease of a member with linearizable caches, and which group it is in
	OpRaft            = 26 // a message of the log by which a group agrees
	OpEpoch           = 27 // what a group has agreed on
	OpLinearGet       = 28 // what there is of a key of a linearizable cache
	OpLinearWrite     = 29 // a write to one
	OpReplicate       = 30 // what its primary sends to all holders of the key
	OpCommit          = 31 // that all of them have it
	OpLinearSync      = 32 // what a shard has, for one that comes to hold it
	OpLinearScan      = 33 // keys of one, or how many there are
	OpLinearCaches    = 34 // which caches are linearizable for the asker, and which of those are not for the receiver
	OpLinearSnapshot  = 36 // what linearizable caches hold, for a snapshot or from one
	OpDeclareDead     = 35 // nothing: a person says that members which the receiver does not see are dead

	OpConsistency = 37 // the consistency of a cache on the receiver
	OpRenewals    = 38 // keys whose idle expiry has been extended by a read
	OpEvicted     = 39 // asks an owner to take over the key events of values that the sender evicted
	OpAbort       = 40 // prevents abandoned writes from executing later

	NumOps = 41 // above all of them
)

// OpText returns an operation in words.
func OpText(op uint8) string {
	names := [NumOps]string{
		"unknown", "view", "ping", "get", "lent", "get many", "write", "apply", "prepare", "clear", "floor", "sync", "settled", "compare",
		"hot", "forward", "packet", "limits", "renew", "attempts", "dial back", "scan", "report", "copy", "restore", "lease", "agree", "epoch", "find", "change", "hold", "known", "want", "list", "linear", "give up", "archive",
		"consistency", "renewals", "evicted", "abort",
	}
	if op >= NumOps {
		op = 0
	}
	return names[op]
}

// Codes of replies. The numbers are fixed for ever.
const (
	ReplyOK          = 0
	ReplyUnchanged   = 1  // to OpView: nothing new
	ReplyMalformed   = 2  // the request's body cannot be read
	ReplyUnsupported = 3  // this node does not know the operation
	ReplyAbsent      = 4  // nothing is there
	ReplyEntry       = 5  // an entry follows
	ReplyError       = 6  // an error follows
	ReplyNotOwner    = 7  // the owners in the answering node's tables follow
	ReplyBulk        = 8  // the answer is large: the asker shall ask over a connection for bulk
	ReplyUnreachable = 9  // to OpForward: the member that the request is for was not reached; why follows
	ReplyNoSpace     = 10 // to OpGetMany, of a key: there is no room left in this reply
	ReplyLoaded      = 11 // an entry follows, which no member held: it was loaded

	numReplyCodes = 12 // above all of them
)

// Codes of interim replies.
const (
	ProgressLoading  = 1 // the key is being loaded
	ProgressDelegate = 2 // the asker shall load it; the flight's id follows
	ProgressExpired  = 3 // a large write took longer than it may be stamped: the sender shall say whether it still waits
	ProgressWorking  = 4 // the answer takes its time to arrive, and nothing is loaded

	ProgressBulk = 255 // never sent: what a caller is told when the answer is large and is being fetched
)

// IsReply reports whether a reply may have a code.
func IsReply(code uint8) bool { return code < numReplyCodes }

// ReplyText returns for people what a reply code says.
func ReplyText(code uint8) string {
	names := [numReplyCodes]string{"ok", "nothing new", "request malformed", "operation not supported", "absent", "entry", "error", "not an owner", "too large for this connection", "member not reached", "no room in this reply", "loaded"}
	if IsReply(code) {
		return names[code]
	}
	return fmt.Sprintf("reply code %d", code)
}
