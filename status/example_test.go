package status_test

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/report"
	"github.com/peercache/peercache/status"
)

// This example mounts the status page on a ServeMux and requests the report as
// JSON.
func Example() {
	node, err := peercache.Start(context.Background(), peercache.Config{Name: "cart-1"})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()
	mux := http.NewServeMux()
	mux.Handle("/debug/cache", status.Handler(node, status.Options{}))

	request := httptest.NewRequest("GET", "/debug/cache", nil)
	request.Header.Set("Accept", "application/json")
	reply := httptest.NewRecorder()
	mux.ServeHTTP(reply, request)
	var cluster report.Cluster
	if err := json.Unmarshal(reply.Body.Bytes(), &cluster); err != nil {
		log.Panic(err)
	}
	for _, m := range cluster.Members {
		fmt.Println(m.Name, m.State)
	}
	for _, t := range cluster.Problems {
		fmt.Printf("%s: %s. %s\n", t.Severity, t.What, t.Action)
	}
	// Output:
	// cart-1 active
	// notice: cluster has only one member. Data is not replicated. Start a second member.
}
