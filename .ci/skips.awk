# Copies the summary of gotestsum, and groups its list of skipped tests by reason.
# Fails if no test ran, as happens when a -run pattern is out of date.

/^DONE 0 tests/ { empty = 1 }
/^=== Skipped/ { inList = 1; next }
/^(=== (Failed|Errors)|DONE )/ { inList = 0 }
!inList { if (NF) print; next }

/^=== SKIP: / { name[++tests] = $(NF - 1); next }
NF { sub(/^ *[^ ]+\.go:[0-9]+: /, ""); reason[tests] = $0 }

END {
  maxNames = 8
  for (i = 1; i <= tests; i++) {
    if (++count[reason[i]] <= maxNames) names[reason[i]] = names[reason[i]] " " name[i]
  }
  for (r in count) printf "skipped %d (%s):%s%s\n", count[r], r, names[r], (count[r] > maxNames ? " ..." : "")
  exit empty
}
