#!/usr/bin/env bash
# k8s.io/apimachinery 0.37.3 with vmihailenco/msgpack 5.4.1 or encoding/gob: a
# resource.Quantity is decoded as zero, and no call reports an error. Both
# encoders see only its one exported field, Format.
# The expected output is at the end; the script fails if it changes.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

cat > main.go <<'GO'
package main

import (
	"bytes"
	"encoding/gob"
	"fmt"

	"github.com/vmihailenco/msgpack/v5"
	"k8s.io/apimachinery/pkg/api/resource"
)

func main() {
	type limits struct{ Memory resource.Quantity }
	in := limits{resource.MustParse("2Gi")}

	var a, b limits
	data, encodeErr := msgpack.Marshal(&in)
	decodeErr := msgpack.Unmarshal(data, &a)
	fmt.Println("msgpack:", &in.Memory, "->", &a.Memory, encodeErr, decodeErr)

	var buf bytes.Buffer
	encodeErr = gob.NewEncoder(&buf).Encode(&in)
	decodeErr = gob.NewDecoder(&buf).Decode(&b)
	fmt.Println("gob:", &in.Memory, "->", &b.Memory, encodeErr, decodeErr)
}
GO

go mod init finding 2> /dev/null
go get k8s.io/apimachinery@v0.37.3 github.com/vmihailenco/msgpack/v5@v5.4.1 2> /dev/null
go mod tidy 2> /dev/null
go run . | tee got
diff - got <<'WANT'
msgpack: 2Gi -> 0 <nil> <nil>
gob: 2Gi -> 0 <nil> <nil>
WANT
