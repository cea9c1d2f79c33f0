package script

import (
	"errors"
	"fmt"
	"math"
	"math/bits"
	"math/rand/v2"
	"strconv"
	"strings"

	lua "github.com/yuin/gopher-lua"
)

const whitespace = " \t\n\v\f\r"

// parseNumber converts s like C's strtod, allowing surrounding white space.
func parseNumber(s string) (float64, bool) {
	s = strings.Trim(s, whitespace)
	if strings.ContainsAny(s, "xX") && !strings.ContainsAny(s, "pP") {
		s += "p0" // Go requires an exponent in hexadecimal numbers
	}
	n, err := strconv.ParseFloat(s, 64)
	return n, !errors.Is(err, strconv.ErrSyntax) && !strings.Contains(s, "_")
}

func (r *run) toNumber(v lua.LValue) (float64, bool) {
	if s, ok := v.(lua.LString); ok {
		r.step(len(s) / bytesPerStep)
		return parseNumber(string(s))
	}
	n, ok := v.(lua.LNumber)
	return float64(n), ok
}

// formatNumber formats n like C's %g.
func formatNumber(n float64, precision int) string {
	s := strconv.FormatFloat(n, 'g', precision, 64)
	if !isFinite(n) {
		return strings.ToLower(strings.TrimPrefix(s, "+"))
	}
	return s
}

func isFinite(n float64) bool { return math.Abs(n) <= math.MaxFloat64 }

// toString converts v like Lua's tostring, without metamethods.
func toString(v lua.LValue) string {
	if n, ok := v.(lua.LNumber); ok {
		return formatNumber(float64(n), 14)
	}
	return v.String()
}

// toInt64 truncates n. Out of range, it returns the same result as a C cast on
// amd64.
func toInt64(n float64) int64 {
	if math.Abs(n) < 1<<63 {
		return int64(n)
	}
	return math.MinInt64
}

func (r *run) openMath() *lua.LTable {
	unary := func(f func(float64) float64) builtin {
		return func(r *run) int { return r.results(lua.LNumber(f(r.numberArg(1)))) }
	}
	binary := func(f func(a, b float64) float64) builtin {
		return func(r *run) int { return r.results(lua.LNumber(f(r.numberArg(1), r.numberArg(2)))) }
	}
	t := r.newLibrary(library{
		"abs": unary(math.Abs), "ceil": unary(math.Ceil), "floor": unary(math.Floor), "sqrt": unary(math.Sqrt),
		"exp": unary(math.Exp), "log": unary(math.Log), "log10": unary(log10), "pow": binary(math.Pow),
		"sin": unary(math.Sin), "asin": unary(math.Asin), "sinh": unary(math.Sinh),
		"cos": unary(math.Cos), "acos": unary(math.Acos), "cosh": unary(math.Cosh),
		"tan": unary(math.Tan), "atan": unary(math.Atan), "tanh": unary(math.Tanh), "atan2": binary(math.Atan2),
		"fmod": binary(math.Mod), "mod": binary(math.Mod),

		"max":   fold((*run).numberArg, larger),
		"min":   fold((*run).numberArg, smaller),
		"deg":   unary(func(n float64) float64 { return n / (math.Pi / 180) }),
		"rad":   unary(func(n float64) float64 { return n * (math.Pi / 180) }),
		"ldexp": func(r *run) int { return r.results(lua.LNumber(math.Ldexp(r.numberArg(1), r.intArg(2)))) },
		"frexp": func(r *run) int {
			fraction, exponent := math.Frexp(r.numberArg(1))
			return r.results(lua.LNumber(fraction), lua.LNumber(exponent))
		},
		"modf": func(r *run) int {
			integer, fraction := math.Modf(r.numberArg(1))
			return r.results(lua.LNumber(integer), lua.LNumber(fraction))
		},
		"random": (*run).mathRandom,
		"randomseed": func(r *run) int {
			r.random.Seed(uint64(r.intArg(1)), 0)
			return 0
		},
	})
	t.RawSetString("pi", lua.LNumber(math.Pi))
	t.RawSetString("huge", lua.LNumber(math.Inf(1)))
	r.random.Seed(rand.Uint64(), 0)
	return t
}

// larger returns the maximum, or a if either number is NaN, as Lua does.
func larger(a, b float64) float64 {
	if b > a {
		return b
	}
	return a
}

// smaller returns the minimum, or a if either number is NaN, as Lua does.
func smaller(a, b float64) float64 {
	if b < a {
		return b
	}
	return a
}

// log10 is exact for powers of ten, like C's function and unlike math.Log10.
func log10(n float64) float64 {
	exponent := math.Round(math.Log10(n))
	if !isFinite(exponent) {
		return exponent
	}
	return exponent + math.Log(n/math.Pow10(int(exponent)))/math.Ln10
}

// modulo implements the % operator of Lua 5.1. gopher-lua uses math.Mod, which
// rounds differently.
func (r *run) modulo() int {
	left := r.Get(1)
	right := r.Get(2)
	a, leftOK := r.toNumber(left)
	b, rightOK := r.toNumber(right)
	if leftOK && rightOK {
		// The conversion prevents a fused multiply-add.
		return r.results(lua.LNumber(a - float64(math.Floor(a/b)*b)))
	}
	for _, v := range []lua.LValue{left, right} {
		if method := r.GetMetaField(v, "__mod"); method != lua.LNil {
			return r.results(r.apply(method, left, right))
		}
	}
	if leftOK {
		left = right
	}
	return r.failf("attempt to perform arithmetic on a %s value", left.Type())
}

// fold returns a function that combines one or more arguments.
func fold[T int32 | float64](arg func(*run, int) T, combine func(a, b T) T) builtin {
	return func(r *run) int {
		n := arg(r, 1)
		for i := 2; i <= r.GetTop(); i++ {
			n = combine(n, arg(r, i))
		}
		return r.results(lua.LNumber(n))
	}
}

func (r *run) mathRandom() int {
	source := rand.New(&r.random)
	if r.GetTop() == 0 {
		return r.results(lua.LNumber(source.Float64()))
	}
	low := 1
	high := r.intArg(1)
	if r.GetTop() > 1 {
		low = high
		high = r.intArg(2)
	}
	if low > high {
		r.argError(r.GetTop(), "interval is empty")
	}
	return r.results(lua.LNumber(low + source.IntN(high-low+1)))
}

// openBit returns the library specified at https://bitop.luajit.org/api.html.
func (r *run) openBit() *lua.LTable {
	unary := func(f func(uint32) uint32) builtin {
		return func(r *run) int { return r.results(lua.LNumber(int32(f(uint32(r.bitArg(1)))))) }
	}
	shift := func(f func(uint32, int) uint32) builtin {
		return func(r *run) int { return r.results(lua.LNumber(int32(f(uint32(r.bitArg(1)), int(r.bitArg(2)&31))))) }
	}
	return r.newLibrary(library{
		"tobit":   unary(func(x uint32) uint32 { return x }),
		"bnot":    unary(func(x uint32) uint32 { return ^x }),
		"bswap":   unary(bits.ReverseBytes32),
		"band":    fold((*run).bitArg, func(a, b int32) int32 { return a & b }),
		"bor":     fold((*run).bitArg, func(a, b int32) int32 { return a | b }),
		"bxor":    fold((*run).bitArg, func(a, b int32) int32 { return a ^ b }),
		"lshift":  shift(func(x uint32, n int) uint32 { return x << n }),
		"rshift":  shift(func(x uint32, n int) uint32 { return x >> n }),
		"arshift": shift(func(x uint32, n int) uint32 { return uint32(int32(x) >> n) }),
		"rol":     shift(bits.RotateLeft32),
		"ror":     shift(func(x uint32, n int) uint32 { return bits.RotateLeft32(x, -n) }),
		"tohex": func(r *run) int {
			digits := fmt.Sprintf("%08x", uint32(r.bitArg(1)))
			n := r.optionalInt(2, 8)
			if n < 0 {
				digits = strings.ToUpper(digits)
				n = -n
			}
			return r.results(lua.LString(digits[8-min(n, 8):]))
		},
	})
}

func (r *run) bitArg(i int) int32 { return int32(toInt64(math.RoundToEven(r.numberArg(i)))) }
