// App is the Go application of the flood test and the contract test.
package main

import (
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/netip"
	"os"
	"strconv"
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
	config := tollgate.Config{Nodes: strings.Split(os.Getenv("NODE"), ","), FailClosed: mode == "reserve"}
	options := tollgate.Options{Policy: "default"}
	if os.Getenv("POLICY") != "" {
		if err := configureContract(&config, &options); err != nil {
			log.Fatal(err)
		}
	}
	client, err := tollgate.New(config)
	if err != nil {
		log.Fatal(err)
	}
	routes := http.NewServeMux()
	routes.HandleFunc("/flood", func(http.ResponseWriter, *http.Request) { fmt.Println() })
	routes.HandleFunc("/stream/", stream)
	routes.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		if delay, err := strconv.Atoi(r.Header.Get("X-Delay-Ms")); err == nil {
			time.Sleep(time.Duration(delay) * time.Millisecond)
		}
		if status, err := strconv.Atoi(r.Header.Get("X-Status")); err == nil {
			w.WriteHeader(status)
		}
	})
	options.Client = client
	limited := tollgate.Middleware(options)(routes)
	if mode != "" {
		limited = reserving(client, mode == "wait", routes)
	}
	busy := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		for start := time.Now(); time.Since(start) < work; {
		}
		limited.ServeHTTP(w, r)
	})
	log.Fatal(http.ListenAndServe("127.0.0.1:"+os.Getenv("PORT"), busy))
}

func stream(w http.ResponseWriter, r *http.Request) {
	controller := http.NewResponseController(w)
	if err := controller.EnableFullDuplex(); err != nil {
		log.Fatal(err)
	}
	fmt.Fprint(w, "open")
	_ = controller.Flush()
	if body, _ := io.ReadAll(r.Body); string(body) == "x" {
		os.Exit(0)
	}
}

func configureContract(config *tollgate.Config, options *tollgate.Options) (err error) {
	if config.Timeout, err = time.ParseDuration(os.Getenv("DEADLINE_MS") + "ms"); err != nil {
		return err
	}
	options.Policy = os.Getenv("POLICY")
	for _, network := range strings.Split(os.Getenv("TRUSTED_PROXIES"), ",") {
		options.TrustedProxies = append(options.TrustedProxies, netip.MustParsePrefix(network))
	}
	options.Attributes = func(r *http.Request) tollgate.Attributes {
		return tollgate.Attributes{"user": r.Header.Get("X-Attribute-User")}
	}
	for _, text := range strings.Fields(strings.ReplaceAll(os.Getenv("FAILURE_STATUSES"), ",", " ")) {
		status, err := strconv.Atoi(text)
		if err != nil {
			return err
		}
		options.FailureStatuses = append(options.FailureStatuses, status)
	}
	return nil
}

func reserving(client *tollgate.Client, waits bool, next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		ip, _, _ := net.SplitHostPort(r.RemoteAddr)
		request := tollgate.Request{Policy: "default", Attributes: tollgate.Attributes{"ip": ip}}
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
