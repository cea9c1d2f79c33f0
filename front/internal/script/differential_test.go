package script

import (
	"bufio"
	"flag"
	"fmt"
	"math/rand/v2"
	"net"
	"os/exec"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	lua "github.com/yuin/gopher-lua"

	"github.com/peercache/peercache/internal/testing/external"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/internal/testing/loopback"
)

var programs = flag.Int("script.programs", 2000, "number of programs in TestManyGeneratedPrograms")

func TestGeneratedPrograms(t *testing.T) { comparePrograms(t, 30) }

func TestManyGeneratedPrograms(t *testing.T) {
	long.Scale(t)
	comparePrograms(t, *programs)
}

// comparePrograms is a differential test (McKeeman, 1998) of the sandbox against
// plain gopher-lua and Redis.
func comparePrograms(t *testing.T, count int) {
	compare := func(t *testing.T, reference func(program) string) {
		for seed := range count {
			p := generate(seed)
			reply, err := mustCompile(t, p.source).Run(t.Context(), Limits{Time: time.Hour}, nil, nil, fakeCall)
			require.NoError(t, err, "seed %d:\n%s", seed, p.source)
			require.Equal(t, reference(p), render(reply), "seed %d:\n%s", seed, p.source)
		}
	}
	t.Run("gopher-lua", func(t *testing.T) {
		state := lua.NewState()
		defer state.Close()
		compare(t, func(p program) string {
			defer state.SetTop(0)
			require.NoError(t, state.DoString(p.plain), p.plain)
			return "+" + state.GetField(state.Get(1), "ok").String()
		})
	})
	t.Run("redis", func(t *testing.T) {
		conn := startRedis(t)
		replies := bufio.NewReader(conn)
		compare(t, func(p program) string {
			fmt.Fprintf(conn, "*3\r\n$4\r\nEVAL\r\n$%d\r\n%s\r\n$1\r\n0\r\n", len(p.source), p.source)
			line, err := replies.ReadString('\n')
			require.NoError(t, err)
			return strings.TrimSuffix(line, "\r\n")
		})
	})
}

func startRedis(t *testing.T) (conn net.Conn) {
	external.Require(t, "redis-server")
	addr := loopback.Addr(t)
	host, port, err := net.SplitHostPort(addr)
	require.NoError(t, err)
	server := exec.CommandContext(t.Context(), "redis-server", "--bind", host, "--port", port, "--save", "")
	require.NoError(t, server.Start())
	t.Cleanup(func() { server.Wait() })
	require.Eventually(t, func() bool {
		conn, err = net.Dial("tcp", addr)
		return err == nil
	}, time.Minute, 10*time.Millisecond)
	t.Cleanup(func() { conn.Close() })
	return conn
}

// A program is a valid script that terminates and returns a trace of its values.
type program struct {
	source string
	plain  string // equivalent, but avoids the known bugs of gopher-lua
}

// frame is the start symbol of the grammar. The variables a and b always hold
// numbers, s holds a string, and x and y hold any value.
const frame = `local trace, later, fuel = '', {}, 20
local function id(...) return ... end
local function curry() return id end
local function more() fuel = fuel - 1 return fuel > 0 end
local function log(...)
  for i = 1, select('#', ...) do
    local v = select(i, ...)
    trace = trace .. (type(v) == 'table' and 'table' or v == 0 and '0' or tostring(v)) .. ','
  end
  trace = trace .. ';'
end
local proxy = setmetatable({}, {__index = function(_, k) return k end})
local function main(a, b, ...)
local s, t, x, y = 's', {1, 2, id = id}
$B
$B
log(a, b, s, x, y, t[1], t[2], t.x)
end
log(main(1, 2, 3, nil, 'v'))
for i = 1, #later do log(later[i]()) end
return {ok = trace}`

// grammar maps each symbol to its productions, of which the first ends the
// recursion. «a¦b» stands for a in program.source and for b in program.plain.
// Expressions assign no variables, because Lua leaves their order undefined.
var grammar = map[string][]string{
	"$n": {"a", "b", "1", "2", "7", "t[1]", "#s"},
	"$v": {"x", "y", "a", "s", "nil", "false", "true", "1", "'k'", "t.x", "(...)"},
	"$N": { // number
		"$n", "$n", "($N + $N)", "($N - $N)", "($N * $n)", "($N % 5)", "(- $N)", "('3' + $N)", "#($T)",
		"(($V) and $N or $N)", "select('#', $M)", "id($N)", "proxy[$N]",
	},
	"$T": {"s", "'k'", "$T .. $T", "$T .. #s", "($T):upper()", "type(($V))", "(($V) and $T or $T)"}, // string
	"$V": { // any single value
		"$v", "$v", "$v", "$N", "$T", "not $v", "not ($V)", "$V and $V", "$V or $V", "($V or $V)", "($V and $V)",
		"$N < $N", "$N >= $N", "($V) == ($V)", "$v ~= $v", "(id($M))", "({$M})[2]", "({k = ($V), $M}).k",
	},
	"$M": { // list of values
		"$v", "$V", "$V, $M", "...", "id()", "id($M)", "t:id($M)", "unpack({$M}, 1, 3)",
		"(function(x, ...) return $M end)($M)", "pcall(id, $M)",
	},
	"$I": { // iterator (at most three expressions)
		"ipairs({7, 8})", "pairs({$N, $N})", "next, {$N}", "next, {4, 5, 6}, 3 % 2", "next, id({4, 5}, 1)",
		"curry()(ipairs({$N}))", "id(next), {$N}, nil", "ipairs({})",
	},
	"$S": { // statement
		"log(a, x)", "log($M)", "local a = $N % 9", "local x, y = $M", "local x", "t.x = «¦id(»$V«¦)»",
		"«a¦local z» = $N % 9«¦ a = z»", "«x, y¦local z, w» = $M«¦ x = z y = w»", "s = ($T):sub(-4)",
		"«a, t[1], b = b, a, t[1]¦local z = a a = b b = t[1] t[1] = z»",
		"do $B end", "if $V then $B end", "if $v then $B else $B end", "if $V then $B elseif $V then $B else $B end",
		"for a = 1, $N % 3 do $G$L end", "for b = 2, 1, -1 do $G$L end",
		"«for a in¦local f, z, w =» $I«¦ for a in f, z, w» do $G$L end",
		"«for a, x in¦local f, z, w =» $I«¦ for a, x in f, z, w» do $G$L end",
		"while «¦id and »($V) and more() do $G$L end",
		"while «¦id and (»$V«¦)» do $Gdo $L end if not more() then break end end",
		"repeat $G$L until $V or not more()", "$C",
		"local function f(x, ...) $B end log(f($M))", "function t:f(...) $B end log(t:f($M))",
		"log(pcall(function(...) $B end, $M))", "if $V then return $M end",
	},
	"$C": {"later[#later + 1] = function() a = a + 1 return a, b, x end"},
	"$B": {"$S", "$S\n$S", "$S\n$B"}, // block
	"$L": { // loop body
		"$S", "$B", "", "break", "$S\n$L", "if $V then $L end $L", "if $v then $L else $L end",
		"do local a = $n $C $L end",
	},
	"$G": {"«¦local z id(function() return z end) »"}, // see rewriter.loopBody
}

var (
	symbol  = regexp.MustCompile(`\$\w`)
	variant = regexp.MustCompile(`«(.*?)¦(.*?)»`)
)

func generate(seed int) program {
	random := rand.New(rand.NewPCG(uint64(seed), 0))
	var expand func(text string, depth int) string
	expand = func(text string, depth int) string {
		return symbol.ReplaceAllStringFunc(text, func(name string) string {
			choices := grammar[name]
			if depth <= 0 && name != "$n" && name != "$v" {
				choices = choices[:1]
			}
			return expand(choices[random.IntN(len(choices))], depth-1)
		})
	}
	text := expand(frame, 4+seed%5)
	return program{variant.ReplaceAllString(text, "$1"), variant.ReplaceAllString(text, "$2")}
}
