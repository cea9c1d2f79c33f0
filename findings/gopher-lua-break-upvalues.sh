#!/usr/bin/env bash
# gopher-lua 1.1.2: break does not close the variables of a nested block, so a
# closure later reads an unrelated variable. Lua 5.1, as in Redis 7.0, gives 7.
# The expected output is at the end; the script fails if it changes.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

cat > main.go <<'GO'
package main

import lua "github.com/yuin/gopher-lua"

const source = `
local f
for i = 1, 2 do
  do local a = 7 f = function() return a end break end
end
local b, c, d, e, g, h = 1, 1, 1, 1, 1, 1
print(f())
`

func main() {
	if err := lua.NewState().DoString(source); err != nil {
		panic(err)
	}
}
GO

go mod init finding 2> /dev/null
go get github.com/yuin/gopher-lua@v1.1.2 2> /dev/null
go run . | tee got
diff - got <<'WANT'
1
WANT
