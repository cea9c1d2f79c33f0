# Runs every stage of .ci/run as a job of its own: those of "full", all mutations and the
# soak run. Another job looks for known vulnerabilities. Start it by hand before a release.
name: Nightly
on:
  schedule:
    - cron: '17 3 * * *' # 03:17 UTC
  workflow_dispatch:
permissions:
  contents: read
jobs:
  list:
    runs-on: ubuntu-latest
    outputs:
      stages: ${{ steps.list.outputs.stages }}
    steps:
      - uses: actions/checkout@v6
      - id: list
        shell: bash
        run: |
          stages=$(.ci/run list | jq -cnR '[inputs]')
          echo "stages=$stages" >> "$GITHUB_OUTPUT"
  stage:
    name: ${{ matrix.stage }}
    needs: list
    strategy:
      fail-fast: false
      matrix:
        stage: ${{ fromJSON(needs.list.outputs.stages) }}
    uses: ./.github/workflows/run.yml
    with:
      arguments: ${{ matrix.stage }}
  govulncheck:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-go@v6
        with:
          go-version: stable
      - run: go install golang.org/x/vuln/cmd/govulncheck@v1.11.0
      - name: Check the released modules
        shell: bash
        run: .ci/release list | xargs -I {} govulncheck -C {} ./...
