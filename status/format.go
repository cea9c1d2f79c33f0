package status

import (
	"cmp"
	"fmt"
	"html/template"
	"math"
	"reflect"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"
)

// functions holds the helper functions available to the page template.
var functions = template.FuncMap{
	"file":         func(name string) string { return "?file=" + name + "&v=" + assets[name].hash },
	"clock":        func(t time.Time) string { return t.UTC().Format(time.TimeOnly) },
	"size":         func(n any) string { return size(number(n)) },
	"count":        func(n any) string { return count(int64(number(n))) },
	"age":          age,
	"duration":     longDuration,
	"rate":         rate,
	"milliseconds": milliseconds,
	"offset":       offset,
	"part":         part,
	"key":          key,
}

// number converts a template value of any numeric type to float64.
func number(n any) float64 {
	return reflect.ValueOf(n).Convert(reflect.TypeFor[float64]()).Float()
}

// age formats d as a whole number of seconds, minutes, hours or days.
func age(d time.Duration) string {
	switch {
	case d < time.Minute:
		return fmt.Sprintf("%.0f s", max(d, 0).Seconds())
	case d < time.Hour:
		return fmt.Sprintf("%.0f min", d.Minutes())
	case d < 48*time.Hour:
		return fmt.Sprintf("%.0f h", d.Hours())
	}
	return fmt.Sprintf("%.0f days", d.Hours()/24)
}

// longDuration formats a duration given in milliseconds. Durations of 10
// seconds or more are shown in whole seconds, minutes, hours or days.
func longDuration(ms float64) string {
	if ms < 10_000 {
		return milliseconds(ms)
	}
	return age(time.Duration(ms) * time.Millisecond)
}

// milliseconds formats a duration given in milliseconds, with up to three
// significant digits. Zero is shown as a dash.
func milliseconds(ms float64) string {
	switch {
	case ms == 0:
		return "–"
	case ms < 1:
		return fmt.Sprintf("%.0f µs", max(ms*1000, 1))
	case ms < 10:
		return fmt.Sprintf("%.1f ms", ms)
	case ms < 1000:
		return fmt.Sprintf("%.0f ms", ms)
	}
	return fmt.Sprintf("%.1f s", ms/1000)
}

// offset formats a clock offset in milliseconds, with its sign.
func offset(ms float64) string {
	if math.Abs(ms) < 0.5 {
		return "0 ms"
	}
	return fmt.Sprintf("%+.0f ms", ms)
}

// size formats a byte count in binary units.
func size(b float64) string {
	unit := 0
	for b >= 1000 && unit < 5 {
		b /= 1024
		unit++
	}
	name := []string{"B", "KiB", "MiB", "GiB", "TiB", "PiB"}[unit]
	if unit > 0 && b < 10 {
		return fmt.Sprintf("%.1f %s", b, name)
	}
	return fmt.Sprintf("%.0f %s", b, name)
}

// count formats n with thousands separators.
func count(n int64) string {
	text := strconv.FormatInt(n, 10)
	for i := len(text) - 3; i > 0; i -= 3 {
		text = text[:i] + "," + text[i:]
	}
	return text
}

// rate formats a per-second rate, with one decimal place for values below 10.
func rate(n float64) string {
	switch {
	case n == 0:
		return "0"
	case n < 10:
		return strings.TrimSuffix(fmt.Sprintf("%.1f", n), ".0")
	}
	return count(int64(math.Round(n)))
}

func percent(p float64) string {
	switch {
	case p > 99.9 && p < 100:
		return "99.9 %" // avoid rounding up to 100 %
	case p >= 100 || p == 0:
		return fmt.Sprintf("%.0f %%", p)
	}
	return fmt.Sprintf("%.1f %%", p)
}

// key formats a cache key for display. The key is quoted if it is empty, is not
// valid UTF-8 or contains unprintable characters.
func key(k *string) string {
	unprintable := func(r rune) bool { return !strconv.IsPrint(r) }
	if !utf8.ValidString(*k) || strings.ContainsFunc(*k, unprintable) || *k == "" {
		return strconv.Quote(*k)
	}
	return *k
}

// plural formats the count n followed by a noun. words[0] is the singular form,
// which is used if n is 1. The plural form is words[1] if given, and words[0] +
// "s" otherwise.
func plural(n int, words ...string) string {
	if n == 1 {
		return "1 " + words[0]
	}
	if len(words) == 1 {
		return count(int64(n)) + " " + words[0] + "s"
	}
	return count(int64(n)) + " " + words[1]
}

// naturalCompare compares strings in natural sort order, so that "c-9" sorts
// before "c-10".
func naturalCompare(a, b string) int {
	for a != "" && b != "" {
		m := digits(a)
		n := digits(b)
		if m == 0 || n == 0 {
			if a[0] != b[0] {
				return cmp.Compare(a[0], b[0])
			}
			a = a[1:]
			b = b[1:]
			continue
		}
		x := strings.TrimLeft(a[:m], "0")
		y := strings.TrimLeft(b[:n], "0")
		if c := cmp.Or(cmp.Compare(len(x), len(y)), strings.Compare(x, y)); c != 0 {
			return c
		}
		a = a[m:]
		b = b[n:]
	}
	return cmp.Compare(len(a), len(b))
}

// digits returns the number of leading decimal digits in s.
func digits(s string) int { return len(s) - len(strings.TrimLeft(s, "0123456789")) }
