//go:build unix

package tollgate_test

import (
	"crypto/tls"
	"crypto/x509"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"testing"
	"time"

	"tollgate"
)

func TestTLS(t *testing.T) {
	forbidLeaks(t)
	forward := httputil.NewSingleHostReverseProxy(must(url.Parse(shared.urls()[0])))
	forward.Transport = &http.Transport{DisableKeepAlives: true}
	proxy := httptest.NewUnstartedServer(forward)
	proxy.TLS = &tls.Config{ClientAuth: tls.RequireAnyClientCert}
	proxy.Config.ErrorLog = log.New(io.Discard, "", 0)
	proxy.StartTLS()
	defer proxy.Close()
	roots, certificates := x509.NewCertPool(), proxy.TLS.Certificates
	roots.AddCert(proxy.Certificate())
	connectWith := func(config *tls.Config) *testClient {
		return configure(t, tollgate.Config{Nodes: []string{proxy.URL, shared.urls()[0]}, TLSConfig: config})
	}

	client, request := connectWith(&tls.Config{RootCAs: roots, Certificates: certificates}), hourly(1)
	equal(t, "outcomes", []string{client.outcome(request), client.outcome(request)}, []string{"allowed", "refused"})
	equal(t, "warnings", client.logged("WARN"), 0)

	later := func() time.Time { return proxy.Certificate().NotAfter.Add(time.Hour) }
	for text, client := range map[string]*testClient{
		"unknown authority":    connectWith(nil),
		"not other.test":       connectWith(&tls.Config{RootCAs: roots, ServerName: "other.test"}),
		"expired":              connectWith(&tls.Config{RootCAs: roots, Time: later}),
		"certificate required": connectWith(&tls.Config{RootCAs: roots}),
		"remote error":         connectWith(&tls.Config{RootCAs: roots, MaxVersion: tls.VersionTLS12}),
		"TLS handshake":        connect(t, strings.Replace(shared.urls()[0], "http", "https", 1)),
	} {
		t.Run(text, func(t *testing.T) {
			for range 5 {
				_, err := client.Check(ctx, request)
				wantRequestError(t, err, 0, text)
			}
		})
	}
}

func TestAHungHandshakeLeavesTimeForTheNextNode(t *testing.T) {
	t.Parallel()
	nodes := []string{"https://" + listen(t).Addr().String(), serve(t, respondWith(admitted))}
	equal(t, "outcome", configure(t, tollgate.Config{Nodes: nodes, Timeout: 3 * brief}).outcome(hourly(1)), "allowed")
}
