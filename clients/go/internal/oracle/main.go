// Oracle serves the routes of the property test in clients/python/tests/test_spellings.py. Its argument is the port.
package main

import (
	"encoding/json"
	"log"
	"net/http"
	"os"
	"strconv"
	"strings"
	"time"

	"tollgate"
)

func main() {
	client, err := tollgate.New(tollgate.Config{Nodes: []string{os.Getenv("NODE")}, Timeout: time.Minute})
	if err != nil {
		log.Fatal(err)
	}
	mux := http.NewServeMux()
	for name, pattern := range map[string]string{
		"login": "POST /login", "form": "GET /login", "health": "GET /health", "report": "GET /report",
		"users": "GET /users", "user": "GET /users/{id}", "article": "GET /articles/{id}/{slug}",
		"file": "GET /files/{name...}", "rpc": "/rpc/", "search": "GET /search", "session": "GET /session",
		"basic": "GET /basic", "bearer": "GET /bearer",
	} {
		mux.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) {
			call, _ := json.Marshal(append([]any{name}, arguments(name, r)...))
			w.Header().Set("X-Call", string(call))
		})
	}
	limit := tollgate.Middleware(tollgate.Options{Client: client})
	log.Fatal(http.ListenAndServe("127.0.0.1:"+os.Args[1], limit(mux)))
}

// arguments returns what the named handler reads from a request.
func arguments(name string, r *http.Request) []any {
	switch name {
	case "user":
		id, _ := strconv.Atoi(r.PathValue("id"))
		return []any{id}
	case "article":
		return []any{r.PathValue("id")}
	case "file":
		return []any{r.PathValue("name")}
	case "rpc":
		return []any{r.Host} // The limit counts by host, which package http takes from an absolute target.
	case "search":
		return []any{r.URL.Query().Get("key")}
	case "session":
		if cookie, err := r.Cookie("sid"); err == nil {
			return []any{cookie.Value}
		}
	case "basic":
		user, password, _ := r.BasicAuth()
		return []any{user, password}
	case "bearer":
		if words := strings.Fields(r.Header.Get("Authorization")); len(words) == 2 {
			return []any{strings.ToLower(words[0]), words[1]}
		}
	}
	return nil
}
