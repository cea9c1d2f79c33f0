// Command bench runs the same workloads against peercache and other caches, and
// prints the results as Markdown tables.
//
//	go run .                     run every section and print the results
//	go run . -only hit,memory    run selected sections
//	go run . -write RESULTS.md   update the sections in a file
//	go run . -traces DIR         also measure hit ratios on the traces in DIR
//
// A section is one benchmark, such as hit latency or memory per entry, and
// produces one table. A contender is a cache or configuration that a section
// measures. A competitor is any contender other than peercache.
//
// Each measurement runs in a separate process, so that one contender's garbage
// cannot slow down another. Each round measures every contender once, which
// spreads machine noise across all contenders. The tables show the median and
// range over the rounds, and the ratio to the best competitor.
package main
