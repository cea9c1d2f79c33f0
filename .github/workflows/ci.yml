# Runs the checks that every change needs: the gate, and the slower checks of the changed
# files. Further jobs run the quick tests on macOS and Windows. nightly.yml runs all
# other checks.
name: CI
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
concurrency:
  # Each push to main has its own files to check, so only a pull request cancels a run.
  group: ${{ github.workflow }}-${{ github.event.pull_request.number || github.sha }}
  cancel-in-progress: true
jobs:
  gate:
    uses: ./.github/workflows/run.yml
  changed:
    uses: ./.github/workflows/run.yml
    with:
      # The commit before a first push or a forced push is not in the history.
      arguments: >-
        changed ${{ github.event.pull_request.base.sha ||
        ((github.event.created || github.event.forced) && 'HEAD~') || github.event.before }}
  system:
    name: quick tests (${{ matrix.os }})
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-go@v6
        with:
          go-version: stable
      - run: go run ./examples/quickstart
      - run: go test -short -timeout 30m ./...
