package main

import (
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"
)

// isTerminal reports whether w is a character device other than the null device.
func isTerminal(w io.Writer) bool {
	f, ok := w.(interface{ Stat() (os.FileInfo, error) })
	if !ok {
		return false
	}
	info, err := f.Stat()
	if err != nil || info.Mode()&os.ModeCharDevice == 0 {
		return false
	}
	// On Windows, os.SameFile cannot tell devices apart.
	null, err := os.Stat("/dev/null")
	return err != nil || !os.SameFile(info, null)
}

// escapeControls makes text safe for a terminal. It escapes invalid UTF-8, and all
// control characters but newline and tab. Encoded JSON keeps its meaning.
func escapeControls(text string) string {
	var b strings.Builder
	for text != "" {
		r, size := utf8.DecodeRuneInString(text)
		switch {
		case r == utf8.RuneError && size == 1:
			fmt.Fprintf(&b, `\x%02x`, text[0])
		case r != '\n' && r != '\t' && unicode.In(r, unicode.Cc, unicode.Bidi_Control):
			fmt.Fprintf(&b, `\u%04x`, r)
		default:
			b.WriteRune(r)
		}
		text = text[size:]
	}
	return b.String()
}

// quoteKey formats a key as one unambiguous line of a listing. It returns a Go string
// literal if the key is not printable or starts with a quotation mark.
func quoteKey(key string) string {
	unprintable := func(r rune) bool { return !strconv.IsPrint(r) }
	if !utf8.ValidString(key) || strings.ContainsFunc(key, unprintable) || strings.HasPrefix(key, `"`) {
		return strconv.Quote(key)
	}
	return key
}
