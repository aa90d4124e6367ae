package tollgate_test

import (
	"context"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"time"

	"tollgate"
)

func newClient() *tollgate.Client {
	client, err := tollgate.New(tollgate.Config{Nodes: []string{os.Getenv("TOLLGATE_URL")}, Timeout: 30 * time.Second})
	if err != nil {
		log.Fatal(err)
	}
	return client
}

func ExampleMiddleware() {
	client := newClient()
	defer client.Close()

	limit := tollgate.Middleware(tollgate.Options{
		Client: client,
		Limit:  &tollgate.Limit{Name: "search", Limit: 2, Window: time.Hour},
	})
	mux := http.NewServeMux()
	mux.Handle("GET /search", limit(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprintln(w, "no results")
	})))

	for range 3 {
		response := httptest.NewRecorder()
		mux.ServeHTTP(response, httptest.NewRequest("GET", "/search", nil))
		fmt.Println(response.Code, response.Header().Get("X-RateLimit-Remaining"))
	}
	// Output:
	// 200 1
	// 200 0
	// 429 0
}

func ExampleClient_Check() {
	client := newClient()
	defer client.Close()

	request := tollgate.Request{Attributes: tollgate.Attributes{"ip": "203.0.113.7"}}
	decision, err := client.Check(context.Background(), request)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(decision.Allowed, decision.Remaining)
	// Output: true 19
}

func ExampleClient_Reserve() {
	ctx, client := context.Background(), newClient()
	defer client.Close()

	estimate := tollgate.Request{Policy: "model", Attributes: tollgate.Attributes{"customer": "c1", "tokens": "2000"}}
	for range 2 {
		reservation, err := client.Reserve(ctx, estimate)
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(reservation.Remaining)

		actual := tollgate.Usage{Attributes: map[string]int64{"tokens": 500}}
		if err := client.Settle(ctx, reservation, actual); err != nil {
			log.Fatal(err)
		}
	}
	// Output:
	// 8000
	// 7500
}

func ExampleClient_Permit() {
	client := newClient()
	defer client.Close()

	request := tollgate.Request{
		Limit:      &tollgate.Limit{Name: "exports", Algorithm: "concurrency", Limit: 2, TTL: 5 * time.Minute},
		Attributes: tollgate.Attributes{"user": "42"},
	}
	err := client.Permit(context.Background(), request, func(decision *tollgate.Decision) error {
		fmt.Println("exporting, with room for", decision.Remaining, "more")
		return nil
	})
	if err != nil {
		log.Fatal(err)
	}
	// Output: exporting, with room for 1 more
}
