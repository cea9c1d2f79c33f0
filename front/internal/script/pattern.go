package script

import (
	"strings"

	lua "github.com/yuin/gopher-lua"
)

const (
	maxCaptures     = 32
	maxPatternDepth = 200

	noMatch = -1

	// Special values of capture.end.
	openCapture     = -1
	positionCapture = -2
)

// A matcher matches a pattern as specified in section 5.4.1 of the Lua 5.1
// manual. It backtracks like Lua's lstrlib.c, and accounts for every step so
// that a match can be interrupted.
type matcher struct {
	run              *run
	subject, pattern string
	anchored         bool

	start, end int // of the latest match
	captures   []capture
}

type capture struct{ start, end int }

// newMatcher takes the subject and the pattern from the first two arguments.
func (r *run) newMatcher() *matcher {
	m := &matcher{run: r, subject: r.stringArg(1)}
	m.pattern, m.anchored = strings.CutPrefix(r.stringArg(2), "^")
	return m
}

// startOffset converts the position in the third argument to an offset in s.
func (r *run) startOffset(s string) int {
	return len(s) - len(substring(s, r.optionalInt(3, 1), -1))
}

func (r *run) stringFind() int {
	m := r.newMatcher()
	text := r.stringArg(2)
	from := r.startOffset(m.subject)
	if r.ToBool(4) || !strings.ContainsAny(text, "^$*+?.([%-") {
		for i := from; i+len(text) <= len(m.subject); i++ {
			if m.hasText(i, text) {
				return r.results(lua.LNumber(i+1), lua.LNumber(i+len(text)))
			}
		}
	} else if m.search(from) {
		return r.results(lua.LNumber(m.start+1), lua.LNumber(m.end)) + r.results(m.values()[:len(m.captures)]...)
	}
	return r.results(lua.LNil)
}

func (r *run) stringMatch() int {
	if m := r.newMatcher(); m.search(r.startOffset(m.subject)) {
		return r.results(m.values()...)
	}
	return r.results(lua.LNil)
}

func (r *run) stringGmatch() int {
	r.allocate(maxCaptures, slotBytes)
	m := &matcher{run: r, subject: r.stringArg(1), pattern: r.stringArg(2)}
	from := 0
	return r.results(r.function(func(r *run) int {
		if !m.search(from) {
			return 0
		}
		from = max(m.end, m.start+1)
		return r.results(m.values()...)
	}))
}

func (r *run) stringGsub() int {
	m := r.newMatcher()
	r.CheckTypes(3, lua.LTString, lua.LTNumber, lua.LTTable, lua.LTFunction)
	limit := r.optionalInt(4, len(m.subject)+1)
	if m.anchored {
		limit = min(limit, 1)
	}
	var b strings.Builder
	count := 0
	copied := 0
	for from := 0; count < limit && m.search(from); count++ {
		r.write(&b, m.subject[copied:m.start])
		m.replace(&b, r.Get(3))
		copied = m.end
		from = max(m.end, m.start+1)
	}
	r.write(&b, m.subject[copied:])
	return r.results(lua.LString(b.String()), lua.LNumber(count))
}

// replace writes the replacement for the latest match.
func (m *matcher) replace(b *strings.Builder, replacement lua.LValue) {
	var v lua.LValue
	switch replacement.Type() {
	case lua.LTTable:
		v = m.run.GetTable(replacement, m.value(0))
	case lua.LTFunction:
		v = m.run.apply(replacement, m.values()...)
	default:
		m.expand(b, toString(replacement))
		return
	}
	if lua.LVIsFalse(v) {
		v = lua.LString(m.subject[m.start:m.end])
	} else if !lua.LVCanConvToString(v) {
		m.run.failf("invalid replacement value (a %s)", v.Type())
	}
	m.run.write(b, toString(v))
}

// expand writes template with its references to captures replaced.
func (m *matcher) expand(b *strings.Builder, template string) {
	for {
		literal, rest, _ := strings.Cut(template, "%")
		m.run.write(b, literal)
		switch {
		case rest == "":
			return
		case rest[0] == '0':
			m.run.write(b, m.subject[m.start:m.end])
		case isDigit(rest[0]):
			m.run.write(b, toString(m.value(int(rest[0]-'1'))))
		default:
			m.run.write(b, rest[:1])
		}
		template = rest[1:]
	}
}

// value returns capture i. Without captures, the match itself is capture 0.
func (m *matcher) value(i int) lua.LValue {
	switch {
	case i == 0 && len(m.captures) == 0:
		return lua.LString(m.subject[m.start:m.end])
	case i >= len(m.captures):
		m.run.failf("invalid capture index")
	case m.captures[i].end == openCapture:
		m.run.failf("unfinished capture")
	case m.captures[i].end == positionCapture:
		return lua.LNumber(m.captures[i].start + 1)
	}
	return lua.LString(m.subject[m.captures[i].start:m.captures[i].end])
}

func (m *matcher) values() []lua.LValue {
	values := make([]lua.LValue, max(len(m.captures), 1))
	for i := range values {
		values[i] = m.value(i)
	}
	return values
}

// search finds the first match that starts at or after the offset from.
func (m *matcher) search(from int) bool {
	for m.start = from; m.start <= len(m.subject); m.start++ {
		m.captures = m.captures[:0]
		m.end = m.match(m.start, m.pattern, 0)
		if m.end != noMatch || m.anchored {
			return m.end != noMatch
		}
	}
	return false
}

// match matches p at offset i and returns the end of the match, or noMatch.
func (m *matcher) match(i int, p string, depth int) int {
	if depth > maxPatternDepth {
		m.run.abort(exceeded("pattern depth"))
	}
	for p != "" && i != noMatch {
		m.run.step(1)
		switch {
		case p[0] == '(':
			return m.startCapture(i, p[1:], depth+1)
		case p[0] == ')':
			return m.endCapture(i, p[1:], depth+1)
		case p == "$":
			if i < len(m.subject) {
				return noMatch
			}
			return i
		case strings.HasPrefix(p, "%b"):
			if len(p) < 4 {
				m.run.failf("unbalanced pattern")
			}
			i = m.balanced(i, p[2], p[3])
			p = p[4:]
		case strings.HasPrefix(p, "%f"):
			if !strings.HasPrefix(p, "%f[") {
				m.run.failf("missing '[' after '%%f' in pattern")
			}
			set, rest := m.cutClass(p[2:])
			if inSet(m.byteAt(i-1), set) || !inSet(m.byteAt(i), set) {
				return noMatch
			}
			p = rest
		case len(p) > 1 && p[0] == '%' && isDigit(p[1]):
			i = m.backReference(i, int(p[1])-'1')
			p = p[2:]
		default:
			class, rest := m.cutClass(p)
			if rest != "" && strings.Contains("?*+-", rest[:1]) {
				return m.repeat(i, class, rest[0], rest[1:], depth+1)
			}
			if !m.hasClass(i, class) {
				return noMatch
			}
			i++
			p = rest
		}
	}
	return i
}

// repeat matches a quantified character class followed by the pattern rest.
func (m *matcher) repeat(i int, class string, quantifier byte, rest string, depth int) int {
	if quantifier == '-' {
		for ; ; i++ {
			if end := m.match(i, rest, depth); end != noMatch || !m.hasClass(i, class) {
				return end
			}
		}
	}
	j := i
	for (quantifier != '?' || j == i) && m.hasClass(j, class) {
		j++
	}
	if quantifier == '+' {
		i++
	}
	for ; j >= i; j-- {
		if end := m.match(j, rest, depth); end != noMatch {
			return end
		}
	}
	return noMatch
}

func (m *matcher) startCapture(i int, p string, depth int) int {
	if len(m.captures) == maxCaptures {
		m.run.failf("too many captures")
	}
	c := capture{i, openCapture}
	if strings.HasPrefix(p, ")") {
		c.end = positionCapture
		p = p[1:]
	}
	m.captures = append(m.captures, c)
	end := m.match(i, p, depth)
	if end == noMatch {
		m.captures = m.captures[:len(m.captures)-1]
	}
	return end
}

func (m *matcher) endCapture(i int, p string, depth int) int {
	for n := len(m.captures) - 1; n >= 0; n-- {
		if m.captures[n].end == openCapture {
			m.captures[n].end = i
			end := m.match(i, p, depth)
			if end == noMatch {
				m.captures[n].end = openCapture
			}
			return end
		}
	}
	return m.run.failf("invalid pattern capture")
}

func (m *matcher) backReference(i, n int) int {
	if n < 0 || n >= len(m.captures) || m.captures[n].end == openCapture {
		m.run.failf("invalid capture index")
	}
	if text, ok := m.value(n).(lua.LString); ok && m.hasText(i, string(text)) {
		return i + len(text)
	}
	return noMatch
}

func (m *matcher) balanced(i int, left, right byte) int {
	if m.byteAt(i) != left {
		return noMatch
	}
	for j, level := i+1, 1; j < len(m.subject); j++ {
		m.run.step(1)
		switch m.subject[j] {
		case right:
			level--
			if level == 0 {
				return j + 1
			}
		case left:
			level++
		}
	}
	return noMatch
}

// cutClass splits p after its first character class.
func (m *matcher) cutClass(p string) (class, rest string) {
	n := 1
	switch p[0] {
	case '%':
		n++
		if n > len(p) {
			m.run.failf("malformed pattern (ends with '%%')")
		}
	case '[':
		if strings.HasPrefix(p, "[^") {
			n++
		}
		for first := n; n < len(p) && (n == first || p[n] != ']'); n++ {
			if p[n] == '%' {
				n++
			}
		}
		m.run.step(n / 8)
		n++
		if n > len(p) {
			m.run.failf("malformed pattern (missing ']')")
		}
	}
	return p[:n], p[n:]
}

// byteAt returns the byte at offset i, or 0 outside the subject.
func (m *matcher) byteAt(i int) byte {
	if i < 0 || i >= len(m.subject) {
		return 0
	}
	return m.subject[i]
}

func (m *matcher) hasText(i int, text string) bool {
	m.run.step(1 + len(text)/bytesPerStep)
	return strings.HasPrefix(m.subject[i:], text)
}

func (m *matcher) hasClass(i int, class string) bool {
	m.run.step(1 + len(class)/8)
	switch {
	case i >= len(m.subject):
		return false
	case class[0] == '%':
		return inClass(m.subject[i], class[1])
	case class[0] == '[':
		return inSet(m.subject[i], class)
	}
	return class == "." || class[0] == m.subject[i]
}

// inSet reports whether c is in a set, which includes its brackets.
func inSet(c byte, set string) bool {
	set, negated := strings.CutPrefix(set[1:len(set)-1], "^")
	found := false
	for set != "" && !found {
		switch {
		case len(set) > 1 && set[0] == '%':
			found = inClass(c, set[1])
			set = set[2:]
		case len(set) > 2 && set[1] == '-':
			found = set[0] <= c && c <= set[2]
			set = set[3:]
		default:
			found = set[0] == c
			set = set[1:]
		}
	}
	return found != negated
}

// inClass reports whether c matches the escape %name in the C locale.
func inClass(c, name byte) bool {
	const lower = 'a' - 'A'
	letter := 'a' <= c|lower && c|lower <= 'z'
	var found bool
	switch name | lower {
	case 'a':
		found = letter
	case 'c':
		found = c < ' ' || c == 0x7f
	case 'd':
		found = isDigit(c)
	case 'l':
		found = letter && c >= 'a'
	case 'p':
		found = '!' <= c && c <= '~' && !letter && !isDigit(c)
	case 's':
		found = strings.IndexByte(whitespace, c) >= 0
	case 'u':
		found = letter && c < 'a'
	case 'w':
		found = letter || isDigit(c)
	case 'x':
		found = isDigit(c) || (letter && c|lower <= 'f')
	case 'z':
		found = c == 0
	default:
		return c == name
	}
	return found == (name >= 'a') // an upper-case name negates the class
}

func isDigit(c byte) bool { return '0' <= c && c <= '9' }
