package tollgate

import (
	"encoding/json"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"
)

// encode returns a call's body. It writes that of middleware itself, because the reflection of package json would add
// a tenth to the CPU time of a check.
func encode(body any) ([]byte, error) {
	if d, ok := body.(*description); ok {
		return d.encode()
	}
	return json.Marshal(body)
}

func (d *description) encode() ([]byte, error) {
	b := appendString(append(make([]byte, 0, 256), `{"peer":`...), d.Peer)
	b = appendString(append(b, `,"method":`...), d.Method)
	b = appendString(append(b, `,"target":`...), d.Target)
	b = appendString(append(b, `,"fields":`...), d.Fields)
	b = appendList(append(b, `,"headers":`...), d.Headers, appendString)
	if d.Policy != "" {
		b = appendString(append(b, `,"policy":`...), d.Policy)
	}
	if d.Limit != nil {
		limit, err := json.Marshal(d.Limit)
		if err != nil {
			return nil, err
		}
		b = append(append(b, `,"limit":`...), limit...)
	}
	if d.TrustedProxies != nil {
		b = appendList(append(b, `,"trusted_proxies":`...), *d.TrustedProxies, appendNetwork)
	}
	if len(d.Attributes) > 0 {
		b = appendAttributes(append(b, `,"attributes":`...), d.Attributes)
	}
	if d.Cost != nil {
		b = strconv.AppendInt(append(b, `,"cost":`...), *d.Cost, 10)
	}
	if d.Status != 0 {
		b = strconv.AppendInt(append(b, `,"status":`...), int64(d.Status), 10)
	}
	return append(b, '}'), nil
}

func appendString(b []byte, text string) []byte {
	if strings.ContainsFunc(text, func(r rune) bool { return r < ' ' || r >= utf8.RuneSelf || r == '"' || r == '\\' }) {
		quoted, _ := json.Marshal(text) // A string has no error.
		return append(b, quoted...)
	}
	return append(append(append(b, '"'), text...), '"')
}

func appendNetwork(b []byte, network netip.Prefix) []byte {
	return append(network.AppendTo(append(b, '"')), '"')
}

func appendList[T any](b []byte, items []T, appendItem func([]byte, T) []byte) []byte {
	b = append(b, '[')
	for i, item := range items {
		if i > 0 {
			b = append(b, ',')
		}
		b = appendItem(b, item)
	}
	return append(b, ']')
}

// appendAttributes sorts the names, so that a node's error is the same for the same request.
func appendAttributes(b []byte, attributes Attributes) []byte {
	names := make([]string, 0, 8)
	for name := range attributes {
		names = append(names, name)
	}
	slices.Sort(names)
	separator := byte('{')
	for _, name := range names {
		b = appendString(append(appendString(append(b, separator), name), ':'), attributes[name])
		separator = ','
	}
	return append(b, '}')
}
