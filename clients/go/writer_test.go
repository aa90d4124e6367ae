//go:build unix

package tollgate_test

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"testing/iotest"
	"time"

	"tollgate"
)

var longText = strings.Repeat("0123456789", 10_000)

// countResponses puts a handler behind a limit with `statuses`.
func countResponses(client *testClient, user string, handler http.HandlerFunc) http.Handler {
	return tollgate.Middleware(tollgate.Options{
		Client: client.Client, Policy: "responses",
		Attributes: func(*http.Request) tollgate.Attributes { return tollgate.Attributes{"user": user} },
	})(handler)
}

func responsesOf(client *testClient, user string) int {
	return int(client.peek(tollgate.Request{Policy: "responses", Attributes: tollgate.Attributes{"user": user}}).Used)
}

func is[T any](value any) bool {
	_, ok := value.(T)
	return ok
}

// features lists the interfaces by which a handler chooses how to respond.
func features(w http.ResponseWriter) [4]bool {
	return [...]bool{is[http.Flusher](w), is[http.Hijacker](w), is[http.CloseNotifier](w), is[http.Pusher](w)}
}

// An unwrapper has no optional interface, but lets a ResponseController reach those of its writer.
type unwrapper struct{ http.ResponseWriter }

func (w unwrapper) Unwrap() http.ResponseWriter { return w.ResponseWriter }

func TestGinRespondsAsWithoutTheMiddleware(t *testing.T) {
	t.Parallel()
	// Debian installs Go libraries for GOPATH mode.
	folder := t.TempDir()
	check(os.Mkdir(filepath.Join(folder, "src"), 0o700))
	check(os.Symlink(must(os.Getwd()), filepath.Join(folder, "src/tollgate")))
	for _, command := range [][]string{{"vet"}, {"build", "-o", folder + "/app"}} {
		tool := exec.Command("go", append(command, "-tags=nomsgpack", "testdata/gin/main.go")...)
		tool.Env = append(os.Environ(), "GO111MODULE=off", "GOPATH="+folder+":/usr/share/gocode")
		if output, err := tool.CombinedOutput(); err != nil {
			t.Fatalf("%v: %s", err, output)
		}
	}
	app := exec.Command(folder+"/app", shared.urls()[0], writeFile(folder, "file.txt", longText))
	app.Env, app.Stderr = append(os.Environ(), "GORACE=halt_on_error=1"), os.Stderr
	must(app.StdinPipe())
	output := must(app.StdoutPipe())
	start(t, app)
	var plain, limited string
	must(fmt.Fscan(output, &plain, &limited))

	client := connect(t, shared.urls()...)
	for _, c := range []struct {
		request rawRequest
		text    string
		counted int
	}{
		{rawRequest{Target: "/stream"}, "event:count\ndata:1\n\nevent:count\ndata:2\n\nevent:count\ndata:3\n\n", 1},
		{rawRequest{Target: "/hijack"}, "hijacked", 0},
		{rawRequest{Target: "/file"}, longText, 1},
		{rawRequest{Target: "/file"}.with("Range", "bytes=2-4"), "234", 1},
		{rawRequest{Target: "/missing"}, "404 page not found", 1},
	} {
		user := unique()
		want, got := send(plain, c.request), send(limited, c.request.with("X-User", user))
		equal(t, c.request.Target+" status", got.StatusCode, want.StatusCode)
		equal(t, c.request.Target+" texts", []string{got.text, want.text}, []string{c.text, c.text})
		want.Header.Del("Date")
		for name, values := range want.Header {
			equal(t, c.request.Target+" "+name, got.Header[name], values)
		}
		equal(t, c.request.Target+" count", responsesOf(client, user), c.counted)
	}

	request := must(http.NewRequest("GET", limited+"/endless", nil))
	request.Header.Set("X-User", unique())
	must(http.DefaultTransport.RoundTrip(request)).Body.Close()
	equal(t, "the stream saw its end user leave", send(plain, rawRequest{Target: "/left"}).text, "true")
}

func TestAHandlerSeesTheFeaturesOfItsServer(t *testing.T) {
	client := connect(t, shared.urls()...)
	for _, isHTTP2 := range []bool{false, true} {
		for name, outer := range map[string]func(http.Handler) http.Handler{
			"directly":       func(next http.Handler) http.Handler { return next },
			"with a timeout": func(next http.Handler) http.Handler { return http.TimeoutHandler(next, patience, "") },
		} {
			user, seen := unique(), make(chan string, 2)
			describe := func(w http.ResponseWriter, _ *http.Request) {
				controller := http.NewResponseController(w)
				seen <- fmt.Sprint(features(w), controller.SetWriteDeadline(time.Time{}), controller.Flush())
			}
			server := httptest.NewUnstartedServer(outer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				countResponses(client, user, describe).ServeHTTP(w, r)
				describe(w, r)
			})))
			server.EnableHTTP2 = isHTTP2
			server.StartTLS()
			t.Cleanup(server.Close)
			defer must(server.Client().Get(server.URL)).Body.Close()
			equal(t, fmt.Sprint(name, ", HTTP/2 ", isHTTP2), <-seen, <-seen)
			equal(t, "count", responsesOf(client, user), 1)
		}
	}
}

func TestAnUnsupportedFlushDoesNotHideAFailure(t *testing.T) {
	app, state := guard(connect(t, shared.urls()...), "guesses", func(w http.ResponseWriter, _ *http.Request) {
		http.NewResponseController(w).Flush()
		w.WriteHeader(401)
	})
	for range 2 {
		equal(t, "status", get(ctx, http.TimeoutHandler(app, patience, ""), "/").StatusCode, 401)
	}
	equal(t, "state", state(), "banned")
}

func TestAHijackThroughUnwrapIsNoSuccess(t *testing.T) {
	app, state := guard(connect(t, shared.urls()...), "guesses", func(w http.ResponseWriter, _ *http.Request) {
		conn, _, err := http.NewResponseController(w).Hijack()
		check(err)
		io.WriteString(conn, "HTTP/1.1 401 Unauthorized\r\n\r\n")
		conn.Close()
	})
	done := make(chan bool, 1)
	url := serve(t, func(w http.ResponseWriter, r *http.Request) {
		app.ServeHTTP(unwrapper{w}, r)
		done <- true
	})
	for range 2 {
		send(url, rawRequest{})
		<-done
	}
	equal(t, "state", state(), "limit_exceeded")
}

func TestACopyThatFailsAtOnceLeavesTheStatusOpen(t *testing.T) {
	app, state := guard(connect(t, shared.urls()...), "guesses", func(w http.ResponseWriter, _ *http.Request) {
		io.Copy(w, iotest.ErrReader(io.ErrUnexpectedEOF))
		w.WriteHeader(401)
	})
	url := serve(t, app.ServeHTTP)
	for range 2 {
		equal(t, "status", send(url, rawRequest{}).StatusCode, 401)
	}
	equal(t, "state", state(), "banned")
}

// A sendfileListener's connections count the bytes that they get as a file, which is what `sendfile` needs.
type sendfileListener struct {
	net.Listener
	sent chan int64
}

type sendfileConn struct {
	*net.TCPConn
	sent chan int64
}

func (l sendfileListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return sendfileConn{conn.(*net.TCPConn), l.sent}, nil
}

func (c sendfileConn) ReadFrom(source io.Reader) (int64, error) {
	file := source
	if limited, ok := source.(*io.LimitedReader); ok {
		file = limited.R
	}
	count, err := c.TCPConn.ReadFrom(source)
	if is[syscall.Conn](file) {
		c.sent <- count
	}
	return count, err
}

func TestAFileReachesTheSocketAsAFile(t *testing.T) {
	client, path := connect(t, shared.urls()...), writeFile(t.TempDir(), "file.txt", longText)
	for name, handler := range map[string]http.HandlerFunc{
		"ServeFile": func(w http.ResponseWriter, r *http.Request) { http.ServeFile(w, r, path) },
		"Copy": func(w http.ResponseWriter, _ *http.Request) {
			file := must(os.Open(path))
			defer file.Close()
			w.Header().Set("Content-Length", fmt.Sprint(len(longText)))
			if count := must(io.Copy(w, file)); count != int64(len(longText)) {
				t.Errorf("copied %d bytes", count)
			}
		},
	} {
		user, sent := unique(), make(chan int64, 1)
		server := httptest.NewUnstartedServer(countResponses(client, user, handler))
		server.Listener = sendfileListener{server.Listener, sent}
		server.Start()
		got := send(server.URL, rawRequest{})
		server.Close()
		equal(t, name+" is whole", got.text == longText, true)
		equal(t, name+" count", responsesOf(client, user), 1)
		equal(t, name+" used sendfile", len(sent) == 1 && <-sent > int64(len(longText)/2), true)
	}
}
