# Runs .ci/run on Debian 12, for the other workflows. Each stage installs the programs
# that it needs.
name: Run
on:
  workflow_call:
    inputs:
      arguments:
        description: The arguments of .ci/run. Without any, it runs the gate.
        type: string
permissions:
  contents: read
jobs:
  run:
    runs-on: ubuntu-latest
    timeout-minutes: 300 # A change of many files needs nearly all stages.
    container:
      image: node:26-bookworm # Debian 12 with gcc and npm
      options: --init --privileged # The process tests create network namespaces.
    env:
      PEERCACHE_TEST_STRICT: 1
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # for the base of a change, and for the last release
      - name: Trust the checkout, which belongs to another user than the container's
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-go@v6
        with:
          go-version: stable
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: .ci/run ${{ inputs.arguments }}
