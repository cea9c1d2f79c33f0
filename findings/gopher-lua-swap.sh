#!/usr/bin/env bash
# gopher-lua 1.1.2: swapping two local variables with a multiple assignment
# loses one value. Lua 5.1, as in Redis 7.0, gives "2 1".
# The expected output is at the end; the script fails if it changes.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

cat > main.go <<'GO'
package main

import lua "github.com/yuin/gopher-lua"

const source = `
local a, b = 1, 2
a, b = b, a
print(a .. " " .. b)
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
2 2
WANT
