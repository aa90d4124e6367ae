// App is the flood test's Go application.
package main

import (
	"errors"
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
	work, err := time.ParseDuration(os.Getenv("WORK_MS") + "ms")
	if err != nil {
		log.Fatal(err)
	}
	mode := os.Getenv("MODE")
	client, err := tollgate.New(tollgate.Config{Nodes: strings.Split(os.Getenv("NODE"), ","), FailClosed: mode == "reserve"})
	if err != nil {
		log.Fatal(err)
	}
	routes := http.NewServeMux()
	routes.HandleFunc("/flood", func(http.ResponseWriter, *http.Request) { fmt.Println() })
	routes.HandleFunc("/other", func(http.ResponseWriter, *http.Request) {})
	limited := tollgate.Middleware(tollgate.Options{Client: client, Policy: "api"})(routes)
	if mode != "" {
		limited = reserving(client, mode == "wait", routes)
	}
	http.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		for start := time.Now(); time.Since(start) < work; {
		}
		limited.ServeHTTP(w, r)
	})
	log.Fatal(http.ListenAndServe("127.0.0.1:"+os.Getenv("PORT"), nil))
}

func reserving(client *tollgate.Client, waits bool, next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		ip, _, _ := net.SplitHostPort(r.RemoteAddr)
		request := tollgate.Request{Policy: "api", Attributes: tollgate.Attributes{"ip": ip}}
		if waits {
			request.MaxWait = 30 * time.Second
		}
		var refused *tollgate.RateLimitedError
		switch _, err := client.Reserve(r.Context(), request); {
		case err == nil:
			next.ServeHTTP(w, r)
		case errors.As(err, &refused) && refused.Decision.Reason == "limit_exceeded":
			w.WriteHeader(http.StatusTooManyRequests)
		default:
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	})
}
