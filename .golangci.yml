version: "2"

linters:
  default: none
  enable: [errorlint, gocritic, govet, lll, misspell, revive, staticcheck, unused]
  settings:
    errorlint:
      # Internal sentinels and the errors of package context are compared with ==
      # on purpose, to tell them from a user's error that wraps them.
      comparison: false
    gocritic:
      disable-all: true
      enabled-checks: [assignOp] # n += 2 instead of n = n + 2
    lll:
      line-length: 120
      tab-width: 4
    revive:
      rules:
        - name: exported
          arguments: [disableStutteringCheck]
        - name: increment-decrement
        - name: package-comments
    staticcheck:
      checks:
        - all
        # golangci-lint disables these style checks by default.
        - -ST1000
        - -ST1003
        - -ST1016
        - -ST1020
        - -ST1021
        - -ST1022
        # De Morgan's law: !(a && b) often states a rule more directly.
        - -QF1001
        # Naming an embedded field shows where a promoted member comes from.
        - -QF1008
  exclusions:
    rules:
      # Tests use type assertions to check the exact type of an unwrapped error.
      - linters: [errorlint]
        path: _test\.go$
        text: type assertion on error
      # The expected output of an example cannot be wrapped.
      - linters: [lll]
        path: ^example_codec_test\.go$
        source: '^\s*// .*peercache: '
      # Raw SVG markup, which must match the committed picture.
      - linters: [lll]
        path: ^internal/testing/arch/ring_picture_test\.go$
        source: <(svg|defs|rect)\b

formatters:
  enable: [gofmt]

issues:
  max-issues-per-linter: 0
  max-same-issues: 0
