package tollgate

import (
	"bufio"
	"net"
	"net/http"
)

// A statusWriter passes a response's status to a function, once, before the response starts.
type statusWriter struct {
	http.ResponseWriter
	onStatus func(int) // nil once the response has started
}

func (w *statusWriter) start(status int) {
	isInterim := status < http.StatusOK && status != http.StatusSwitchingProtocols
	if w.onStatus != nil && !isInterim {
		w.onStatus(status)
		w.onStatus = nil
	}
}

func (w *statusWriter) WriteHeader(status int) {
	w.start(status)
	w.ResponseWriter.WriteHeader(status)
}

func (w *statusWriter) Write(body []byte) (int, error) {
	w.start(http.StatusOK)
	return w.ResponseWriter.Write(body)
}

func (w *statusWriter) Flush() { w.FlushError() }

func (w *statusWriter) FlushError() error {
	w.start(http.StatusOK)
	return http.NewResponseController(w.ResponseWriter).Flush()
}

// Hijack leaves the status unknown.
func (w *statusWriter) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	conn, buffer, err := http.NewResponseController(w.ResponseWriter).Hijack()
	if err == nil {
		w.onStatus = nil
	}
	return conn, buffer, err
}

// Unwrap serves [http.ResponseController].
func (w *statusWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }
