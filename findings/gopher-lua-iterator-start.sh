#!/usr/bin/env bash
# gopher-lua 1.1.2: a for-in loop with one variable ignores its initial control
# value if a call returns that value. Lua 5.1, as in Redis 7.0, gives 2 + 3 = 5.
# The expected output is at the end; the script fails if it changes.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

cat > main.go <<'GO'
package main

import lua "github.com/yuin/gopher-lua"

const source = `
local n = 0
for k in next, {4, 5, 6}, tonumber('1') do n = n + k end
print(n)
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
6
WANT
