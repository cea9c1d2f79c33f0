#!/usr/bin/env bash
# gopher-lua 1.1.2: after pcall catches an error, closures no longer share local
# variables with the function that called pcall, so their updates are lost.
# Lua 5.1, as in Redis 7.0, counts 1 here.
# The expected output is at the end; the script fails if it changes.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

cat > main.go <<'GO'
package main

import lua "github.com/yuin/gopher-lua"

const source = `
local count = 0
local function increment() count = count + 1 end
pcall(error, "caught")
increment()
print(count)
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
0
WANT
