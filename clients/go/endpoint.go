package tollgate

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/url"
	"strconv"
	"strings"
)

var (
	errHandshake = errors.New("TLS failed")
	errNotHTTP   = errors.New("the response is not HTTP")
	errTooLarge  = errors.New("the response is larger than 1 MiB")
)

// An endpoint says how to connect to a node.
type endpoint struct {
	name             string // the URL, for messages
	host             string // the Host header
	network, address string
	tls              *tlsSource // nil without TLS
	serverName       string
}

func parseEndpoint(text string, certificates *tlsSource) (endpoint, error) {
	const expected = "expected http://HOST:PORT, https://HOST:PORT or unix:///PATH"
	text = strings.TrimSpace(text)
	if path, ok := strings.CutPrefix(text, "unix:///"); ok && path != "" {
		return endpoint{name: text, host: "localhost", network: "unix", address: "/" + path}, nil
	}
	if strings.ContainsAny(text, "@?#") {
		// The message omits such a URL, which may hold a secret.
		return endpoint{}, errors.New("a node URL has credentials, a query or a fragment; " + expected)
	}
	invalid := fmt.Errorf("invalid node URL %q; %s", text, expected)
	u, err := url.Parse(text)
	if err != nil || u.Hostname() == "" || strings.Contains(u.Host, ",") || (u.Path != "" && u.Path != "/") {
		return endpoint{}, invalid
	}
	defaultPort, isKnown := map[string]string{"http": "80", "https": "443"}[u.Scheme]
	port := cmp.Or(u.Port(), defaultPort)
	if number, err := strconv.ParseUint(port, 10, 16); !isKnown || err != nil || number == 0 {
		return endpoint{}, invalid
	}
	e := endpoint{name: text, host: u.Host, network: "tcp", address: net.JoinHostPort(u.Hostname(), port)}
	if u.Scheme == "https" {
		e.tls, e.serverName = certificates, u.Hostname()
	}
	return e, nil
}

func (e endpoint) connect(ctx context.Context) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, e.network, e.address)
}

// handshake adds TLS to a new connection if the node has it, or closes the connection.
func (e endpoint) handshake(ctx context.Context, raw net.Conn) (net.Conn, error) {
	if e.tls == nil {
		return raw, nil
	}
	config := e.tls.config.Load().Clone()
	config.ServerName = cmp.Or(config.ServerName, e.serverName)
	conn := tls.Client(raw, config)
	err := conn.HandshakeContext(ctx)
	if err == nil {
		return conn, nil
	}
	raw.Close()
	isBroken := errors.As(err, new(net.Error)) || errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF)
	if isBroken || errors.Is(err, errSilent) || ctx.Err() != nil {
		return nil, err
	}
	return nil, fmt.Errorf("%w: %w", errHandshake, err)
}

// isTLSFailure reports whether one side has rejected the other's certificate or protocol.
func isTLSFailure(err error) bool {
	var operation *net.OpError
	return errors.Is(err, errHandshake) || errors.As(err, &operation) && operation.Op == "remote error"
}
