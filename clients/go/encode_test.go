package tollgate

import (
	"encoding/json"
	"net/netip"
	"reflect"
	"testing"
)

func TestEncoderAgreesWithPackageJSON(t *testing.T) {
	networks := []netip.Prefix{netip.MustParsePrefix("10.0.0.0/8"), netip.MustParsePrefix("fc00::/7")}
	descriptions := []description{
		{Headers: []string{}},
		{Headers: []string{}, TrustedProxies: &[]netip.Prefix{}, Cost: Units(0)},
		{Headers: []string{}, subject: subject{Limit: &limitBody{Limit: Limit{Name: "a", Limit: 1}, Window: "1ms"}}},
	}
	for _, text := range []string{"plain", `"`, `\`, "\x00\n", "\x7f", "é\u2028", "\xff", "<&>"} {
		descriptions = append(descriptions, description{
			subject: subject{Policy: text}, Peer: text, Method: text, Target: text, Headers: []string{text, text}, Fields: text,
			TrustedProxies: &networks, Attributes: Attributes{text: text, "b": ""}, Cost: Units(7), Status: 404,
		})
	}
	for _, d := range descriptions {
		var got, want any
		own, _ := encode(&d)
		library, _ := json.Marshal(d)
		if json.Unmarshal(own, &got) != nil || json.Unmarshal(library, &want) != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("encode = %s, want %s", own, library)
		}
	}
}
