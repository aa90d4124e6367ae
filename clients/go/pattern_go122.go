//go:build !go1.23

package tollgate

import "net/http"

// Before Go 1.23, a request has no Pattern.
func copyPattern(_, _ *http.Request) {}
