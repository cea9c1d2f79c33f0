package script

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"

	lua "github.com/yuin/gopher-lua"
)

func (r *run) openString() *lua.LTable {
	return r.newLibrary(library{
		"byte":   (*run).stringByte,
		"char":   (*run).stringChar,
		"find":   (*run).stringFind,
		"format": (*run).stringFormat,
		"gmatch": (*run).stringGmatch,
		"gsub":   (*run).stringGsub,
		"len":    func(r *run) int { return r.results(lua.LNumber(len(r.stringArg(1)))) },
		"lower":  func(r *run) int { return r.flipCase('A', 'Z') },
		"upper":  func(r *run) int { return r.flipCase('a', 'z') },
		"match":  (*run).stringMatch,
		"rep":    (*run).stringRep,
		"reverse": func(r *run) int {
			b := r.copyBytes(r.stringArg(1))
			slices.Reverse(b)
			return r.results(lua.LString(b))
		},
		"sub": func(r *run) int {
			return r.results(lua.LString(substring(r.stringArg(1), r.intArg(2), r.optionalInt(3, -1))))
		},
	}, "string.dump", "string.gfind")
}

// substring returns the bytes of s from first to last, inclusive. Positions
// start at 1, and negative positions count from the end.
func substring(s string, first, last int) string {
	if first < 0 {
		first += len(s) + 1
	}
	if last < 0 {
		last += len(s) + 1
	}
	first = max(first, 1)
	last = min(last, len(s))
	if first > last {
		return ""
	}
	return s[first-1 : last]
}

func (r *run) flipCase(low, high byte) int {
	b := r.copyBytes(r.stringArg(1))
	for i, c := range b {
		if low <= c && c <= high {
			b[i] ^= 'a' - 'A'
		}
	}
	return r.results(lua.LString(b))
}

func (r *run) stringByte() int {
	first := r.optionalInt(2, 1)
	s := substring(r.stringArg(1), first, r.optionalInt(3, first))
	if len(s) > maxResults {
		r.failf("string slice too long")
	}
	r.step(len(s))
	for i := range len(s) {
		r.Push(lua.LNumber(s[i]))
	}
	return len(s)
}

func (r *run) stringChar() int {
	var b strings.Builder
	for i := 1; i <= r.GetTop(); i++ {
		c := r.intArg(i)
		if c < 0 || c > 255 {
			r.argError(i, "invalid value")
		}
		r.write(&b, string([]byte{byte(c)}))
	}
	return r.results(lua.LString(b.String()))
}

func (r *run) stringRep() int {
	s := r.stringArg(1)
	count := max(r.intArg(2), 0)
	length := int64(min(float64(len(s))*float64(count), 1<<62))
	r.checkLength(length)
	r.allocate(int(length), 1)
	return r.results(lua.LString(strings.Repeat(s, count)))
}

// A directive is a conversion specification of string.format.
type directive struct {
	flags, width string
	precision    string // includes the leading dot
	verb         byte
}

func (r *run) stringFormat() int {
	var b strings.Builder
	format := r.stringArg(1)
	arg := 1
	// consume removes up to limit leading characters of set from format.
	consume := func(set string, limit int) string {
		prefix := format[:min(limit, len(format)-len(strings.TrimLeft(format, set)))]
		format = format[len(prefix):]
		return prefix
	}
	for {
		literal, rest, found := strings.Cut(format, "%")
		r.write(&b, literal)
		if !found {
			return r.results(lua.LString(b.String()))
		}
		format, found = strings.CutPrefix(rest, "%")
		if found {
			r.write(&b, "%")
			continue
		}
		const digits = "0123456789"
		d := directive{flags: consume("-+ #0", 5), width: consume(digits, 2)}
		if consume(".", 1) != "" {
			d.precision = "." + consume(digits, 2)
		}
		if format == "" {
			r.failf("invalid option '%%' to 'format'")
		}
		d.verb = format[0]
		format = format[1:]
		arg++
		r.formatArg(&b, d, arg)
	}
}

func (r *run) formatArg(b *strings.Builder, d directive, arg int) {
	spec := "%" + d.flags + d.width
	var s string
	switch d.verb {
	case 'd', 'i':
		s = fmt.Sprintf(spec+d.precision+"d", toInt64(r.numberArg(arg)))
	case 'o', 'u', 'x', 'X':
		n := r.numberArg(arg)
		u := uint64(toInt64(n))
		if n >= 1<<63 && n < 1<<64 {
			u = uint64(n)
		}
		s = fmt.Sprintf(spec+d.precision+strings.ReplaceAll(string(d.verb), "u", "d"), u)
	case 'e', 'E', 'f', 'g', 'G':
		if n := r.numberArg(arg); isFinite(n) {
			s = fmt.Sprintf(spec+cmp.Or(d.precision, ".6")+string(d.verb), n)
		} else {
			s = formatNumber(n, 1)
		}
	case 'c':
		s = string([]byte{byte(r.intArg(arg))})
	case 's':
		s = r.stringArg(arg)
		if d.precision != "" {
			n, _ := strconv.Atoi(d.precision[1:]) // no digits means 0
			s = s[:min(n, len(s))]
		}
	case 'q':
		r.writeQuoted(b, r.stringArg(arg), luaEscape)
		return
	default:
		r.failf("invalid option '%%%c' to 'format'", d.verb)
	}
	// Strings are padded here because fmt counts runes, and C counts bytes.
	width, _ := strconv.Atoi(cmp.Or(d.width, "0"))
	padding := strings.Repeat(" ", max(width-len(s), 0))
	if strings.Contains(d.flags, "-") {
		r.write(b, s, padding)
	} else {
		r.write(b, padding, s)
	}
}

// writeQuoted writes s in double quotes. The escape function returns the
// replacement for a byte, or "" to keep the byte.
func (r *run) writeQuoted(b *strings.Builder, s string, escape func(byte) string) {
	r.write(b, `"`)
	start := 0
	for i := range len(s) {
		if escaped := escape(s[i]); escaped != "" {
			r.write(b, s[start:i], escaped)
			start = i + 1
		}
	}
	r.write(b, s[start:], `"`)
}

func luaEscape(c byte) string {
	switch c {
	case '"', '\\', '\n':
		return `\` + string(c)
	case '\r':
		return `\r`
	case 0:
		return `\000`
	}
	return ""
}
