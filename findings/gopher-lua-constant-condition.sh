#!/usr/bin/env bash
# gopher-lua 1.1.2: if the body of a for-in loop starts with "if false", the else
# branch can be skipped. The compiler reads the offset of a resolved jump as a
# label. Lua 5.1, as in Redis 7.0, counts 2 here.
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
for _ in ipairs({7, 8}) do
  if false then n = 5 n = 6 else n = n + 1 end
end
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
0
WANT
