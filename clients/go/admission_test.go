//go:build unix

package tollgate

import (
	"context"
	"encoding/json"
	"os"
	"reflect"
	"testing"
	"time"
)

func TestScannerAgreesWithPackageJSON(t *testing.T) {
	transport, err := newTransport(Config{Nodes: []string{os.Getenv("TOLLGATE_URL")}, Timeout: time.Minute})
	if err != nil {
		t.Fatal(err)
	}
	defer transport.close()
	body := json.RawMessage(`{"policy": "pair", "attributes": {"user": "ada"}}`)
	response, err := transport.post(context.Background(), call{path: "/v1/check", body: body})
	if err != nil {
		t.Fatal(err)
	}
	real := response.text
	if got, ok := scanAdmission(real); !ok || len(got.Limits) != 2 {
		t.Fatalf("the scanner does not read a node's admission: %s", real)
	}
	for at := range real {
		for _, edit := range []string{"", "0", "7", "-", ".", `"`, `\`, ",", "}", "\n", "\xff", "99999999999999999999"} {
			for _, rest := range []string{"", real[at:], real[at+1:]} {
				text := real[:at] + edit + rest
				var want responseBody
				if got, ok := scanAdmission(text); ok && (json.Unmarshal([]byte(text), &want) != nil || !reflect.DeepEqual(got, want)) {
					t.Fatalf("scanAdmission(%s) = %+v, want %+v", text, got, want)
				}
			}
		}
	}
}
