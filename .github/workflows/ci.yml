# CI runs the same checks as a developer does locally. The script .ci/run
# installs its own dependencies.
name: CI
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true
jobs:
  gate:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      matrix:
        go: ['1.26.0', stable] # minimum version in go.mod, and latest release
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-go@v5
        with:
          go-version: ${{ matrix.go }}
      - run: .ci/run
