//go:build unix

package tollgate_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
)

// manualBlock returns the README's first code block in a language.
func manualBlock(language string) string {
	page := must(os.ReadFile("README.md"))
	return string(regexp.MustCompile("(?s)```" + language + "\n(.*?)```").FindSubmatch(page)[1])
}

// newProject sets up a module outside the checkout with the README's commands, and runs one more command there.
func newProject(t *testing.T, source, command string) string {
	folder := t.TempDir()
	writeFile(folder, "main.go", source)
	install := strings.ReplaceAll(manualBlock("sh"), "/path/to/tollgate", `"$1"`)
	shell := exec.Command("sh", "-ec", "go mod init app\n"+install+command, "sh", must(filepath.Abs("../..")))
	shell.Dir = folder
	if output, err := shell.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, output)
	}
	return folder
}

func TestTheManualsProgramCompiles(t *testing.T) {
	t.Parallel()
	newProject(t, manualBlock("go"), "go mod tidy && go vet")
}

func TestThreeProcessesShareALimit(t *testing.T) {
	project := newProject(t, string(must(os.ReadFile("examples/server/main.go"))), "go build")
	apps := make([]string, len(shared.Nodes))
	for i, node := range shared.urls() {
		app := exec.Command(filepath.Join(project, "app"),
			"-listen", "127.0.0.1:0", "-nodes", node, "-policy", "thousand", "-timeout", patience.String())
		app.Env, app.Stderr = append(os.Environ(), "GORACE=halt_on_error=1"), os.Stderr
		output := must(app.StdoutPipe())
		start(t, app)
		must(fmt.Fscanf(output, "listening on %s", &apps[i]))
	}

	const workers = 20
	replies, run := make(chan reply, 5000), unique()
	for range workers {
		go func() {
			for i := range cap(replies) / workers {
				replies <- send(apps[i%len(apps)], rawRequest{Target: fmt.Sprint("/", i)}.with("X-Case", run))
			}
		}()
	}
	var all []reply
	for range cap(replies) {
		all = append(all, <-replies)
	}
	var admittedWith [1000]int
	for _, got := range all {
		equal(t, "X-RateLimit-Limit", got.Header.Get("X-RateLimit-Limit"), "1000")
		equal(t, "RateLimit-Policy", got.Header.Get("RateLimit-Policy"), `"per-ip";q=1000;w=3600`)
		equal(t, "has Retry-After", got.Header.Get("Retry-After") != "", got.StatusCode != 200)
		remaining := must(strconv.Atoi(got.Header.Get("X-RateLimit-Remaining")))
		if got.StatusCode == 200 {
			admittedWith[remaining]++
		} else {
			wantRefusal(t, got, 429, "rate_limit_exceeded")
			equal(t, "remaining of a refusal", remaining, 0)
		}
	}
	for remaining, count := range admittedWith {
		equal(t, fmt.Sprint("admissions that left ", remaining), count, 1)
	}

	for _, request := range []rawRequest{
		{Target: "/a%0a"}, {Target: "/{long}"}, {Target: "/\u00ff%c0?\u00fe=%"}, {Target: "*"}, {Target: "a:b"},
		rawRequest{}.with("User-Agent", "\u00ff"),
	} {
		equal(t, fmt.Sprint("status for ", request), send(apps[0], request.with("X-Case", run)).StatusCode, 429)
	}
}
