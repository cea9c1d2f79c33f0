# Checks weekly that every protocol rule still has a test that fails without the rule.
name: Mutations
on:
  schedule:
    - cron: '17 3 * * 0' # Sundays at 03:17 UTC
  workflow_dispatch:
permissions:
  contents: read
jobs:
  mutations:
    runs-on: ubuntu-latest
    timeout-minutes: 130
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-go@v5
        with:
          go-version: stable
      - run: .ci/run mutations
