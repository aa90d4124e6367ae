//go:build go1.23

package tollgate

import "net/http"

// copyPattern lets outer middleware see the route that a ServeMux has set on the limiter's copy of a request.
func copyPattern(original, served *http.Request) {
	if original.Pattern != served.Pattern {
		original.Pattern = served.Pattern
	}
}
