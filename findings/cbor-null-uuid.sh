#!/usr/bin/env bash
# fxamacker/cbor 2.10.0 with google/uuid 1.6.0: a null uuid.NullUUID encodes
# without an error, but the result cannot be decoded. Its MarshalBinary returns
# no bytes and its UnmarshalBinary demands 16. encoding/json handles the value.
# The expected output is at the end; the script fails if it changes.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

cat > main.go <<'GO'
package main

import (
	"fmt"

	"github.com/fxamacker/cbor/v2"
	"github.com/google/uuid"
)

func main() {
	var row struct{ Parent uuid.NullUUID }
	data, err := cbor.Marshal(row)
	fmt.Printf("encode: %x %v\n", data, err)
	fmt.Println("decode:", cbor.Unmarshal(data, &row))
}
GO

go mod init finding 2> /dev/null
go get github.com/fxamacker/cbor/v2@v2.10.0 github.com/google/uuid@v1.6.0 2> /dev/null
go mod tidy 2> /dev/null
go run . | tee got
diff - got <<'WANT'
encode: a166506172656e7440 <nil>
decode: invalid UUID (got 0 bytes)
WANT
