# Runs every stage of ".ci/run full" as a job of its own. Each stage installs the
# programs that it needs. Further jobs run the quick tests on macOS and Windows, and
# look for known vulnerabilities.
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
  list:
    runs-on: ubuntu-latest
    outputs:
      stages: ${{ steps.list.outputs.stages }}
    steps:
      - uses: actions/checkout@v4
      - id: list
        shell: bash
        run: |
          stages=$(.ci/run list | jq -cnR '[inputs]')
          echo "stages=$stages" >> "$GITHUB_OUTPUT"
  stage:
    name: ${{ matrix.stage }}
    needs: list
    runs-on: ubuntu-latest
    # Stage race-all takes about 50 minutes, and up to twice as long on a busy machine.
    timeout-minutes: ${{ matrix.stage == 'race-all' && 120 || 60 }}
    container:
      image: node:26-bookworm # Debian 12 with gcc and npm
      options: --init --privileged # The process tests create network namespaces.
    strategy:
      fail-fast: false
      matrix:
        stage: ${{ fromJSON(needs.list.outputs.stages) }}
    env:
      GOFLAGS: -buildvcs=false # The checkout belongs to another user than the container's.
      PEERCACHE_TEST_STRICT: 1
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-go@v5
        with:
          go-version: stable # Stage oldest-go downloads its own toolchain.
      - if: matrix.stage == 'kubernetes' || matrix.stage == 'postgres'
        uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: .ci/run ${{ matrix.stage }}
  system:
    name: quick tests (${{ matrix.os }})
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-go@v5
        with:
          go-version: stable
      - run: go run ./examples/quickstart
      - run: go test -short -timeout 30m ./...
  govulncheck:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-go@v5
        with:
          go-version: stable
      - run: go install golang.org/x/vuln/cmd/govulncheck@v1.11.0
      - name: Check the released modules
        shell: bash
        run: .ci/release list | xargs -I {} govulncheck -C {} ./...
