// The Go service of bench/cpu/services.py: service LIMITER_URL PORT
package main

import (
	"encoding/json"
	"log"
	"net/http"
	"net/netip"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/gomodule/redigo/redis"

	"tollgate"
)

const limit = 10_000_000

// A fixed window, which has the smallest arguments and reply of the usual scripts.
var script = redis.NewScript(1, `local used = redis.call('INCR', KEYS[1])
if used == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end
return {used, redis.call('PTTL', KEYS[1])}`)

func onRedis(url string, next http.Handler) http.Handler {
	pool := &redis.Pool{MaxIdle: 64, Dial: func() (redis.Conn, error) { return redis.DialURL(url) }}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		conn := pool.Get()
		reply, err := redis.Int64s(script.Do(conn, r.Header.Get("X-Forwarded-For"), 60_000))
		conn.Close()
		if err != nil || reply[0] > limit {
			w.WriteHeader(http.StatusTooManyRequests)
			return
		}
		w.Header().Set("X-Ratelimit-Limit", strconv.Itoa(limit))
		w.Header().Set("X-Ratelimit-Remaining", strconv.FormatInt(limit-reply[0], 10))
		w.Header().Set("X-Ratelimit-Reset", strconv.FormatInt(time.Now().Unix()+reply[1]/1000, 10))
		next.ServeHTTP(w, r)
	})
}

func onTollgate(url string, next http.Handler) http.Handler {
	client, err := tollgate.New(tollgate.Config{Nodes: []string{url}, Timeout: 5 * time.Second, FailClosed: true})
	if err != nil {
		log.Fatal(err)
	}
	proxies := []netip.Prefix{netip.MustParsePrefix("127.0.0.1/32")}
	return tollgate.Middleware(tollgate.Options{Client: client, TrustedProxies: proxies})(next)
}

func main() {
	url, port := os.Args[1], os.Args[len(os.Args)-1]
	mux := http.NewServeMux()
	mux.HandleFunc("GET /products/{id}", func(w http.ResponseWriter, r *http.Request) {
		body, _ := json.Marshal(map[string]any{"id": r.PathValue("id"), "name": "Kettle", "price": 39})
		w.Header().Set("Content-Type", "application/json")
		w.Write(body)
	})
	limited := onTollgate
	if strings.HasPrefix(url, "redis:") {
		limited = onRedis
	}
	log.Fatal(http.ListenAndServe("127.0.0.1:"+port, limited(url, mux)))
}
