version: "2"

linters:
  default: none
  enable: [errorlint, govet, lll, misspell, revive, staticcheck, unused]
  settings:
    errorlint:
      # Internal sentinels and the errors of package context are compared with ==
      # on purpose, to tell them from a user's error that wraps them.
      comparison: false
    lll:
      line-length: 120
      tab-width: 4
    revive:
      rules:
        - name: exported
          arguments: [disableStutteringCheck]
        - name: package-comments

formatters:
  enable: [gofmt]

issues:
  max-issues-per-linter: 0
  max-same-issues: 0
