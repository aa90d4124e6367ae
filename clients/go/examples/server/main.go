// Server responds to every path, within the limits of a Tollgate policy.
//
//	go run ./examples/server -listen 127.0.0.1:8000 -nodes http://127.0.0.1:7600,http://127.0.0.1:7610
package main

import (
	"flag"
	"fmt"
	"log"
	"net"
	"net/http"
	"os"
	"strings"
	"time"

	"tollgate"
)

func main() {
	listen := flag.String("listen", "127.0.0.1:8000", "the `address` to listen on")
	nodes := flag.String("nodes", "http://127.0.0.1:7600", "comma-separated `URLs` of nodes, the local one first")
	policy := flag.String("policy", "default", "the `name` of the policy")
	timeout := flag.Duration("timeout", 500*time.Millisecond, "the deadline of a check")
	flag.Parse()
	if flag.NArg() > 0 {
		log.Fatalf("unexpected argument %q; separate nodes with commas", flag.Arg(0))
	}

	client, err := tollgate.New(tollgate.Config{
		Nodes:   strings.Split(*nodes, ","),
		Timeout: *timeout,
		Token:   os.Getenv("TOLLGATE_TOKEN"),
	})
	if err != nil {
		log.Fatal(err)
	}
	limit := tollgate.Middleware(tollgate.Options{Client: client, Policy: *policy})
	hello := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "hello") })

	listener, err := net.Listen("tcp", *listen)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("listening on http://%s\n", listener.Addr())
	server := http.Server{Handler: limit(hello), ReadHeaderTimeout: 10 * time.Second}
	log.Fatal(server.Serve(listener))
}
