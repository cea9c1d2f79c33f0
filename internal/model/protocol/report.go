package protocol

import (
	"encoding/json"
	"fmt"

	"github.com/peercache/peercache/internal/model/ring"
	"github.com/peercache/peercache/internal/model/wire"
	"github.com/peercache/peercache/report"
)

// MaxReport bounds the reply to an OpReport.
const MaxReport = 4 << 20

// reportVersion is that of questions and of the JSON in replies. Who knows a later one still reads
// this one, and the receiver of a later question answers as well as it can.
const reportVersion = 1

// A Question is the body of OpReport: what the receiver is to tell.
type ReportRequest struct {
	Keys  bool   // the names of keys, and not only their hashes
	Cache string // not empty: what it has of Key, and nothing else
	Key   string
}

// Append appends the body of an OpReport.
func (q *ReportRequest) Append(b []byte) []byte {
	b = wire.AppendBool(wire.AppendByte(b, reportVersion), q.Keys)
	return wire.AppendString(wire.AppendString(b, q.Cache), q.Key)
}

// ReadQuestion reads the body of an OpReport.
func ReadReportRequest(body []byte) (ReportRequest, error) {
	r := wire.NewReader(body)
	version := r.Byte()
	q := ReportRequest{Keys: r.Bool(), Cache: r.String(MaxCacheName), Key: r.String(MaxKeyBytes)}
	if version > reportVersion {
		return q, r.Err() // more may follow
	}
	return q, r.End()
}

// EncodeReport returns the reply to an OpReport.
func EncodeReport[T report.Node | report.Holder](v *T) ([]byte, error) {
	text, err := json.Marshal(v)
	if err == nil && len(text) >= MaxReport {
		err = fmt.Errorf("%w: a report of %d bytes", ErrTooLarge, len(text))
	}
	return append([]byte{reportVersion}, text...), err
}

// ReadReport reads the reply to an OpReport.
func ReadReport[T report.Node | report.Holder](body []byte) (*T, error) {
	if len(body) == 0 || len(body) > MaxReport || body[0] != reportVersion {
		return nil, fmt.Errorf("%w: not a report of version %d", ErrUnavailable, reportVersion)
	}
	v := new(T)
	if err := json.Unmarshal(body[1:], v); err != nil {
		return nil, fmt.Errorf("%w: a report: %w", ErrUnavailable, err)
	}
	if n, ok := any(v).(*report.Node); ok {
		for _, shard := range n.Shards.Missing {
			if shard < 0 || shard >= ring.Shards {
				return nil, fmt.Errorf("%w: a report with shard %d", ErrUnavailable, shard)
			}
		}
	}
	return v, nil
}
