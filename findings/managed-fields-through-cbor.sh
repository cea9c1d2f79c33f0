#!/usr/bin/env bash
# k8s.io/apimachinery 0.37.3 with fxamacker/cbor 2.10.0: metav1.FieldsV1 holds
# JSON text before a CBOR round trip and CBOR bytes after it. No call reports an
# error, but the object is no longer Equal to the original, and code that parses
# the raw bytes as JSON fails.
# The expected output is at the end; the script fails if it changes.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

cat > main.go <<'GO'
package main

import (
	"encoding/json"
	"fmt"

	"github.com/fxamacker/cbor/v2"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

func main() {
	in, out := metav1.NewFieldsV1(`{"f:spec":{}}`), new(metav1.FieldsV1)
	data, err := cbor.Marshal(in)
	fmt.Println("errors:", err, cbor.Unmarshal(data, out))
	fmt.Printf("before: %q valid JSON: %v\n", in.GetRawBytes(), json.Valid(in.GetRawBytes()))
	fmt.Printf("after: %q valid JSON: %v\n", out.GetRawBytes(), json.Valid(out.GetRawBytes()))
	fmt.Println("equal:", in.Equal(*out))
}
GO

go mod init finding 2> /dev/null
go get k8s.io/apimachinery@v0.37.3 github.com/fxamacker/cbor/v2@v2.10.0 2> /dev/null
go mod tidy 2> /dev/null
go run . | tee got
diff - got <<'WANT'
errors: <nil> <nil>
before: "{\"f:spec\":{}}" valid JSON: true
after: "\xa1Ff:spec\xa0" valid JSON: false
equal: false
WANT
