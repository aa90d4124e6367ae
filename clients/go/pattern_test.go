//go:build go1.23 && unix

package tollgate_test

import (
	"net/http"
	"net/http/httptest"
	"testing"

	"tollgate"
)

func TestOuterMiddlewareSeesThePattern(t *testing.T) {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /orders/{id}", func(http.ResponseWriter, *http.Request) {})
	limit := tollgate.Middleware(tollgate.Options{Client: connect(t, shared.urls()...).Client, Limit: hourly(9).Limit})
	for _, handler := range []http.Handler{limit(mux), limit(limit(mux))} {
		request := httptest.NewRequest("GET", "/orders/7", nil)
		handler.ServeHTTP(httptest.NewRecorder(), request)
		equal(t, "pattern", request.Pattern, "GET /orders/{id}")
	}
}
