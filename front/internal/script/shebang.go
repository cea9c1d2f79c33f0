package script

import (
	"bytes"
	"errors"
	"fmt"
	"strings"

	"github.com/peercache/peercache/front/internal/resp"
)

// Access is what a script's "#!lua" line declares about its writes.
type Access int

// The kinds of access.
const (
	Undeclared Access = iota // the script has no "#!lua" line
	ReadWrite                // the line lacks the flag no-writes
	ReadOnly                 // the line has the flag no-writes
)

// parseShebang parses the optional first line "#!lua flags=a,b". The code that
// it returns starts with the line break, so that line numbers do not change.
func parseShebang(source []byte) (code []byte, access Access, err error) {
	if !bytes.HasPrefix(source, []byte("#!")) {
		return source, Undeclared, nil
	}
	end := bytes.IndexByte(source, '\n')
	if end < 0 {
		return nil, 0, errors.New("ERR Invalid script shebang")
	}
	words, ok := resp.SplitQuoted(source[:end])
	if !ok {
		return nil, 0, errors.New("ERR Invalid engine in script shebang")
	}
	if string(words[0]) != "#!lua" {
		return nil, 0, fmt.Errorf("ERR Unexpected engine in script shebang: %s", singleLine(string(words[0])))
	}
	access = ReadWrite
	for _, word := range words[1:] {
		flags, ok := strings.CutPrefix(singleLine(string(word)), "flags=")
		if !ok {
			return nil, 0, fmt.Errorf("ERR Unknown lua shebang option: %s", flags)
		}
		if flags == "" {
			continue
		}
		for flag := range strings.SplitSeq(flags, ",") {
			switch flag {
			case "no-writes":
				access = ReadOnly
			case "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys": // no effect
			default:
				return nil, 0, fmt.Errorf("ERR Unexpected flag in script shebang: %s", flag)
			}
		}
	}
	return source[end:], access, nil
}
