package tollgate

import (
	"fmt"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// A kind of call selects its headers.
type kind int

const (
	directCall kind = iota
	middlewareCall
	batchCall
)

// The values of Tollgate-Supports: the client renews its permits, and can hold a request that must wait.
const (
	supportsLease        = "lease"
	supportsLeaseAndWait = "lease, wait"
)

// A headerSet holds the header lines that every request has with one token. It never changes.
type headerSet struct {
	token string
	lines string
}

// A tokenSource keeps the headers up to date with the token's file, if there is one.
type tokenSource struct {
	headers atomic.Pointer[headerSet]
	file    string
	readAt  atomic.Int64 // when the file was last read, as the time since start
	start   time.Time
	timeout time.Duration
	log     *clientLog
	mu      sync.Mutex // keeps an earlier read of the file from replacing a later one
}

func newTokenSource(config Config, log *clientLog) (*tokenSource, error) {
	s := &tokenSource{start: time.Now(), timeout: config.Timeout, log: log}
	var token string
	var err error
	switch variable := os.Getenv("TOLLGATE_TOKEN"); {
	case config.Token != "":
		token, err = parseToken(config.Token, "Token")
	case config.TokenFile != "":
		s.file = config.TokenFile
	case strings.TrimSpace(variable) != "":
		token, err = parseToken(variable, "TOLLGATE_TOKEN")
	default:
		s.file = os.Getenv("TOLLGATE_TOKEN_FILE")
	}
	s.use(token)
	s.reload(true)
	return s, err
}

// current returns the headers for a call. It reads the file every two timeouts, so that a rotation causes no 401.
func (s *tokenSource) current() *headerSet {
	if s.file != "" {
		last, now := s.readAt.Load(), int64(time.Since(s.start))
		if now-last > int64(2*s.timeout) && s.readAt.CompareAndSwap(last, now) {
			return s.reload(false)
		}
	}
	return s.headers.Load()
}

// reload returns the headers after it has read the file. An unusable file leaves them as they are, which is an error
// only if a token is needed.
func (s *tokenSource) reload(isNeeded bool) *headerSet {
	if s.file == "" {
		return s.headers.Load()
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	var token string
	text, err := readFile(s.file)
	if err == nil {
		token, err = parseToken(text, s.file)
	}
	if err != nil && isNeeded {
		s.log.unusableToken.add(err)
	} else if err == nil && token != s.headers.Load().token {
		s.use(token)
	}
	return s.headers.Load()
}

func (s *tokenSource) use(token string) {
	// The Connection header shows the node that there is no HTTP proxy, which would change it.
	lines := "User-Agent: tollgate-go/" + version + "\r\n" + withdrawHeader + ": if-direct\r\nConnection: keep-alive, tollgate\r\n"
	if token != "" {
		lines += "Authorization: Bearer " + token + "\r\n"
	}
	s.headers.Store(&headerSet{token, lines})
}

// parseToken returns the only line, or else the first that is neither blank nor a comment. An error omits the text.
func parseToken(text, source string) (string, error) {
	text = strings.TrimSpace(strings.TrimPrefix(text, "\ufeff"))
	lines := strings.FieldsFunc(text, func(r rune) bool { return r == '\n' || r == '\r' })
	for _, line := range lines {
		switch line = strings.TrimSpace(line); {
		case line == "", line[0] == '#' && len(lines) > 1:
		case strings.ContainsFunc(line, func(r rune) bool { return r < '!' || r > '~' }):
			return "", fmt.Errorf("%s: a token must consist of visible ASCII characters", source)
		default:
			return line, nil
		}
	}
	return "", fmt.Errorf("%s holds no token", source)
}
