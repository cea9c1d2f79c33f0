package script

import (
	"encoding/json"
	"fmt"
	"io"
	"regexp"
	"strings"
	"unicode/utf8"

	lua "github.com/yuin/gopher-lua"
)

func (r *run) openJSON() *lua.LTable {
	t := r.newLibrary(library{"encode": (*run).jsonEncode, "decode": (*run).jsonDecode},
		"cjson.new", "cjson.decode_invalid_numbers", "cjson.decode_max_depth",
		"cjson.encode_invalid_numbers", "cjson.encode_keep_buffer", "cjson.encode_max_depth",
		"cjson.encode_number_precision", "cjson.encode_sparse_array")
	t.RawSetString("_NAME", lua.LString("cjson"))
	t.RawSetString("_VERSION", lua.LString("2.1.0"))
	r.null = r.NewUserData()
	t.RawSetString("null", r.null)
	return t
}

// jsonEncode does not use encoding/json, which would alter binary strings and
// cannot stop at a size limit.
func (r *run) jsonEncode() int {
	var b strings.Builder
	r.encodeValue(&b, r.CheckAny(1), 0)
	return r.results(lua.LString(b.String()))
}

func (r *run) encodeValue(b *strings.Builder, value lua.LValue, depth int) {
	switch v := value.(type) {
	case *lua.LNilType, *lua.LUserData:
		r.write(b, "null")
	case lua.LBool:
		r.write(b, v.String())
	case lua.LNumber:
		if !isFinite(float64(v)) {
			r.failf("Cannot serialise number: must not be NaN or Inf")
		}
		r.write(b, toString(v))
	case lua.LString:
		r.writeQuoted(b, string(v), jsonEscape)
	case *lua.LTable:
		r.encodeTable(b, v, depth+1)
	default:
		r.failf("Cannot serialise %s: type not supported", v.Type())
	}
}

func (r *run) encodeTable(b *strings.Builder, t *lua.LTable, depth int) {
	if depth > maxValueDepth {
		r.abort(exceeded("JSON depth"))
	}
	separator := ""
	if length := r.jsonArrayLength(t); length > 0 {
		r.write(b, "[")
		for i := range length {
			r.write(b, separator)
			r.encodeValue(b, t.RawGetInt(i+1), depth)
			separator = ","
		}
		r.write(b, "]")
		return
	}
	r.write(b, "{")
	for key, value := range r.entries(t) {
		if !lua.LVCanConvToString(key) {
			r.failf("Cannot serialise %s: table key must be a number or string", key.Type())
		}
		r.write(b, separator)
		r.writeQuoted(b, toString(key), jsonEscape)
		r.write(b, ":")
		r.encodeValue(b, value, depth)
		separator = ","
	}
	r.write(b, "}")
}

// jsonArrayLength returns the length of t as an array, or 0 for an object.
func (r *run) jsonArrayLength(t *lua.LTable) int {
	length := 0
	count := 0
	for key := range r.entries(t) {
		i := arrayIndex(key)
		if i == 0 {
			return 0
		}
		length = max(length, i)
		count++
	}
	if length > max(10, 2*count) {
		r.failf("Cannot serialise table: excessively sparse array")
	}
	return length
}

func jsonEscape(c byte) string {
	if i := strings.IndexByte("\"\\/\b\f\n\r\t", c); i >= 0 {
		return `\` + `"\/bfnrt`[i:i+1]
	}
	if inClass(c, 'c') {
		return fmt.Sprintf(`\u%04x`, c)
	}
	return ""
}

func (r *run) jsonDecode() int {
	text := r.stringArg(1)
	r.allocate(len(text), 2) // the decoder's buffer and the decoded strings
	if !utf8.ValidString(text) {
		r.rejectJSON("invalid UTF-8")
	}
	decoder := json.NewDecoder(strings.NewReader(text))
	value := r.decodeValue(decoder, 0)
	if _, err := decoder.Token(); err != io.EOF {
		r.rejectJSON("data after the value")
	}
	return r.results(value)
}

func (r *run) decodeValue(decoder *json.Decoder, depth int) lua.LValue {
	switch token := r.jsonToken(decoder).(type) {
	case bool:
		return lua.LBool(token)
	case float64:
		return lua.LNumber(token)
	case string:
		return lua.LString(token)
	case json.Delim:
		if depth == maxValueDepth {
			r.abort(exceeded("JSON depth"))
		}
		t := r.newList(0)
		for i := 1; decoder.More(); i++ {
			var key lua.LValue = lua.LNumber(i)
			if token == '{' {
				key = r.decodeValue(decoder, depth+1)
			}
			r.store(t, key, r.decodeValue(decoder, depth+1))
		}
		r.jsonToken(decoder) // the closing delimiter
		return t
	}
	return r.null
}

func (r *run) jsonToken(decoder *json.Decoder) json.Token {
	token, err := decoder.Token()
	if err != nil {
		r.rejectJSON(err.Error())
	}
	return token
}

// lenientScalar matches the strings and numbers that cjson accepts. Unlike JSON,
// they include raw bytes and the number formats of C's strtod.
var lenientScalar = regexp.MustCompile(`"(?:[^"\\]|\\["\\/bfnrt]|\\u[[:xdigit:]]{4})*"|` +
	`(?i)[-+]?(?:nan|inf(?:inity)?|0x[\da-f.]+(?:p[-+]?\d+)?|(?:\d+\.?\d*|\.\d+)(?:e[-+]?\d+)?)`)

// rejectJSON fails a call of cjson.decode. It aborts the run if Redis would have
// accepted the argument, and raises a Lua error otherwise.
func (r *run) rejectJSON(problem string) {
	text := r.stringArg(1)
	r.step(len(text))
	strict := lenientScalar.ReplaceAllStringFunc(text, func(scalar string) string {
		if scalar[0] == '"' {
			return `""`
		}
		return " 0 "
	})
	if json.Valid(r.copyBytes(strict)) {
		r.abort(unsupported("cjson.decode of non-standard strings or numbers"))
	}
	r.failf("Cannot decode JSON: %.200s", problem)
}
