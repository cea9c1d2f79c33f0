#!/usr/bin/env bash
# Generates the packages openpb, hybridpb and opaquepb from the folder schemas. It needs
# protoc 32 or later, and builds the protoc-gen-go of this module.
set -euo pipefail
cd "$(dirname "$0")"
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
go build -o "$dir" google.golang.org/protobuf/cmd/protoc-gen-go

# generate compiles a schema for an API. A program cannot link two schemas with the same
# path or package, so each API gets its own copy.
generate() {
  local api=$1 package=${1}pb
  local file=$package/$2.proto
  mkdir -p "$dir/$package"
  sed "s/PACKAGE/$package/" "schemas/$2.proto" > "$dir/$file"
  protoc --plugin="$dir/protoc-gen-go" --proto_path="$dir" --go_out=. \
    --go_opt="paths=source_relative,default_api_level=API_${api^^},M$file=./$package" "$file"
}

generate open product
generate hybrid product
for schema in product edition2024 proto2 proto3; do
  generate opaque "$schema"
done
