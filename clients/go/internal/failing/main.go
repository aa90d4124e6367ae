// Failing serves the failures of clients/python/tests/test_interventions.py. Its argument is the port.
package main

import (
	"context"
	"errors"
	"io"
	"log"
	"net/http"
	"os"
	"testing/iotest"
	"time"

	"tollgate"
)

const timeout = 2 * time.Second

func main() {
	client, err := tollgate.New(tollgate.Config{Nodes: []string{os.Getenv("NODE")}, Timeout: time.Minute})
	if err != nil {
		log.Fatal(err)
	}
	user := func(r *http.Request) tollgate.Attributes { return tollgate.Attributes{"user": r.URL.Path} }
	limited := tollgate.Middleware(tollgate.Options{Client: client, Attributes: user})(handlers())
	mux := http.NewServeMux()
	mux.Handle("/", limited)
	for _, path := range []string{"/outer-timeout", "/ignored-timeout"} {
		mux.Handle(path, http.TimeoutHandler(limited, timeout, ""))
	}
	// Nothing replaces a response after this deadline.
	mux.HandleFunc("/late-success", func(w http.ResponseWriter, r *http.Request) {
		ctx, cancel := context.WithTimeout(r.Context(), timeout)
		defer cancel()
		limited.ServeHTTP(w, r.WithContext(ctx))
	})
	log.Fatal(http.ListenAndServe("127.0.0.1:"+os.Args[1], mux))
}

func handlers() http.Handler {
	succeedLate := func(w http.ResponseWriter, r *http.Request) {
		<-r.Context().Done()
		io.WriteString(w, "ok")
	}
	mux := http.NewServeMux()
	for path, handler := range map[string]http.HandlerFunc{
		"/outer-timeout":   func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() },
		"/ignored-timeout": succeedLate,
		"/late-success":    succeedLate,
		"/redirect/":       func(http.ResponseWriter, *http.Request) {},
		"/file":            func(w http.ResponseWriter, r *http.Request) { http.ServeFile(w, r, "failing_apps.py") },
		"/stream": func(w http.ResponseWriter, _ *http.Request) {
			if _, err := io.Copy(w, iotest.ErrReader(errors.New("the test's failure"))); err != nil {
				w.WriteHeader(http.StatusInternalServerError)
			}
		},
		"/broken-stream": func(w http.ResponseWriter, _ *http.Request) {
			io.WriteString(w, "a")
			w.(http.Flusher).Flush()
			panic(http.ErrAbortHandler)
		},
		"/left": func(w http.ResponseWriter, r *http.Request) {
			log.Print("the handler waits")
			<-r.Context().Done()
			w.WriteHeader(http.StatusInternalServerError)
		},
		"/left-cancelled": func(_ http.ResponseWriter, r *http.Request) {
			log.Print("the handler waits")
			<-r.Context().Done()
		},
	} {
		mux.Handle(path, handler)
	}
	return mux
}
