// App is the flood test's Go application.
package main

import (
	"fmt"
	"log"
	"net/http"
	"os"
	"time"

	"tollgate"
)

func main() {
	work, err := time.ParseDuration(os.Getenv("WORK_MS") + "ms")
	if err != nil {
		log.Fatal(err)
	}
	client, err := tollgate.New(tollgate.Config{Nodes: []string{os.Getenv("NODE")}})
	if err != nil {
		log.Fatal(err)
	}
	routes := http.NewServeMux()
	routes.HandleFunc("/flood", func(http.ResponseWriter, *http.Request) { fmt.Println() })
	routes.HandleFunc("/other", func(http.ResponseWriter, *http.Request) {})
	limited := tollgate.Middleware(tollgate.Options{Client: client, Policy: "api"})(routes)
	http.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		for start := time.Now(); time.Since(start) < work; {
		}
		limited.ServeHTTP(w, r)
	})
	log.Fatal(http.ListenAndServe("127.0.0.1:"+os.Getenv("PORT"), nil))
}
