#!/usr/bin/env bash
# Prometheus 2.42: PromQL rejects a string that contains U+FFFD as "invalid
# UTF-8", although the character is valid and a scrape accepts it in a label
# value. Exporters produce it with strings.ToValidUTF8. The escape \uFFFD works.
# The expected output is at the end; the script fails if it changes.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

check() {
	printf "groups: [{name: g, rules: [{record: r, expr: 'up{name=\"%s\"}'}]}]\n" "$1" > rules.yml
	promtool check rules rules.yml 2>&1 | grep -oE 'SUCCESS|invalid UTF-8 rune' || true
}

character=$'\xef\xbf\xbd'
{
	printf '# HELP up Up.\n# TYPE up gauge\nup{name="%s"} 1\n' "$character" | promtool check metrics
	echo "scrape: accepted"
	echo "escaped: $(check '\uFFFD')"
	echo "literal: $(check "$character")"
} | tee got
diff - got <<'WANT'
scrape: accepted
escaped: SUCCESS
literal: invalid UTF-8 rune
WANT
