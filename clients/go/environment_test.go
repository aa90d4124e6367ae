package tollgate_test

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"tollgate"
)

func TestTheVariablesAreTheDefaults(t *testing.T) {
	tokens := make(chan string, 1)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPost {
			tokens <- r.Header.Get("Authorization")
		}
		fmt.Fprint(w, `{"allowed":true,"limits":[]}`)
	}))
	defer server.Close()
	t.Setenv("TOLLGATE_URL", "unix:///nonexistent, "+server.URL)
	t.Setenv("TOLLGATE_TOKEN", "from-variable")
	for token, want := range map[string]string{"": "Bearer from-variable", "explicit": "Bearer explicit"} {
		client, err := tollgate.New(tollgate.Config{Token: token, Timeout: time.Minute})
		if err != nil {
			t.Fatal(err)
		}
		decision, err := client.Check(context.Background(), tollgate.Request{})
		if err != nil || decision.Unavailable {
			t.Fatal(decision, err)
		}
		if got := <-tokens; got != want {
			t.Errorf("the token is %q; expected %q", got, want)
		}
		client.Close()
	}
}
