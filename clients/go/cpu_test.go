//go:build unix

package tollgate_test

import (
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"tollgate"
)

const (
	rounds        = 31
	callsPerRound = 1600
)

// BenchmarkCPU compares this process's CPU time for a check with that for a bare POST of the same body. The bare call
// encodes nothing, has no deadline, and discards the response.
func BenchmarkCPU(b *testing.B) {
	cluster := startCluster(1)
	defer cluster.stop()
	url := cluster.urls()[0]
	pool := http.DefaultTransport.(*http.Transport).Clone()
	pool.MaxIdleConnsPerHost = 32
	client, bare := configure(b, tollgate.Config{Nodes: []string{url}, Timeout: 5 * brief}), http.Client{Transport: pool}
	defer bare.CloseIdleConnections()

	viaClient := func() {
		request := tollgate.Request{Policy: "bench", Attributes: tollgate.Attributes{"ip": "203.0.113.7"}}
		if decision := must(client.Check(ctx, request)); !decision.Allowed || decision.Remaining == 0 {
			b.Errorf("decision = %+v", decision)
		}
	}
	viaPost := func() {
		body := strings.NewReader(`{"policy":"bench","attributes":{"ip":"203.0.113.7"}}`)
		response := must(bare.Post(url+"/v1/check", "application/json", body))
		defer response.Body.Close()
		must(io.Copy(io.Discard, response.Body))
		if response.StatusCode != http.StatusOK {
			b.Errorf("status = %s", response.Status)
		}
	}
	for _, callers := range []int{1, 32} {
		b.Run(fmt.Sprint("callers=", callers), func(b *testing.B) {
			var times, ratios []float64
			for range rounds * b.N {
				own := cpuPerCall(callers, viaClient)
				times, ratios = append(times, own), append(ratios, own/cpuPerCall(callers, viaPost))
			}
			b.ReportMetric(quartile(times, 2), "ns/op")
			b.Logf("ratio %.2f (quartiles %.2f and %.2f)", quartile(ratios, 2), quartile(ratios, 1), quartile(ratios, 3))
		})
	}
}

func quartile(values []float64, which int) float64 {
	slices.Sort(values)
	return values[len(values)*which/4]
}

func cpuPerCall(callers int, call func()) float64 {
	before := cpuNanoseconds()
	var group sync.WaitGroup
	group.Add(callers)
	for range callers {
		go func() {
			defer group.Done()
			for range callsPerRound / callers {
				call()
			}
		}()
	}
	group.Wait()
	return float64(cpuNanoseconds()-before) / callsPerRound
}

func cpuNanoseconds() int64 {
	var usage syscall.Rusage
	check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return usage.Utime.Nano() + usage.Stime.Nano()
}
