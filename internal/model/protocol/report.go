package protocol

import (
	"encoding/json"
	"fmt"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/report"
)

// MaxReport is the maximum size in bytes of the reply to an OpReport.
const MaxReport = 4 << 20

// reportVersion is the format version of report requests and of the JSON in
// their replies. Future releases must continue to accept this version. A node
// that receives a request in a newer format serves the part that it can decode.
const reportVersion = 1

// A ReportRequest is the body of an OpReport. It selects the contents of the
// report.
type ReportRequest struct {
	Keys  bool   // whether to include key names in addition to their hashes
	Cache string // if not empty, the report covers only Key in this cache
	Key   string
}

// Append appends the body of an OpReport.
func (q *ReportRequest) Append(b []byte) []byte {
	b = wire.AppendBool(wire.AppendByte(b, reportVersion), q.Keys)
	return wire.AppendString(wire.AppendString(b, q.Cache), q.Key)
}

// ReadReportRequest decodes the body of an OpReport.
func ReadReportRequest(body []byte) (ReportRequest, error) {
	r := wire.NewReader(body)
	version := r.Byte()
	q := ReportRequest{Keys: r.Bool(), Cache: r.String(MaxCacheName), Key: r.String(MaxKeyBytes)}
	if version > reportVersion {
		return q, r.Err() // later versions may have additional fields
	}
	return q, r.End()
}

// EncodeReport returns the reply to an OpReport.
func EncodeReport[T report.Node | report.Holder](v *T) ([]byte, error) {
	text, err := json.Marshal(v)
	if err == nil && len(text) >= MaxReport {
		err = fmt.Errorf("%w: status report of %d bytes exceeds the size limit", ErrTooLarge, len(text))
	}
	return append([]byte{reportVersion}, text...), err
}

// ReadReport decodes the reply to an OpReport.
func ReadReport[T report.Node | report.Holder](body []byte) (*T, error) {
	if len(body) == 0 || len(body) > MaxReport || body[0] != reportVersion {
		return nil, fmt.Errorf("%w: reply is not a version %d status report", ErrUnavailable, reportVersion)
	}
	v := new(T)
	if err := json.Unmarshal(body[1:], v); err != nil {
		return nil, fmt.Errorf("%w: decode status report: %w", ErrUnavailable, err)
	}
	if n, ok := any(v).(*report.Node); ok {
		for _, shard := range n.Shards.Missing {
			if shard < 0 || shard >= ring.Shards {
				return nil, fmt.Errorf("%w: status report has invalid shard %d", ErrUnavailable, shard)
			}
		}
	}
	return v, nil
}
