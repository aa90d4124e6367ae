#!/usr/bin/env bash
# Measures the CPU time of `tollgate backtest` and `tollgate policies suggest` on gzipped logs of LINES and
# 10 x LINES lines (best of three), with `gzip -t` as a baseline. Fails if the backtest does not read every line.
# Usage: bench/scale/backtest.sh [PROGRAM [LINES]]
set -euo pipefail
export LC_ALL=C
program=${1:-target/release/tollgate}
small=${2:-200000}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

cat >"$work/policies.toml" <<'TOML'
[[limit]]
name = "per-ip"
match = { path = "/items/*" }
key = ["ip"]
limit = 30
window = "1m"
TOML

# 100 requests per second from 10,000 clients of skewed activity, up to 5 s out of order.
generate() {
    awk -v lines="$1" 'BEGIN {
        srand(1)
        for (n = 0; n < lines; n++) {
            t = int(n / 100 + rand() * 5)
            client = int(rand() ^ 3 * 10000)
            printf "10.0.%d.%d - - [%02d/Mar/2026:%02d:%02d:%02d +0000] ", client / 250, client % 250,
                1 + t / 86400, t / 3600 % 24, t / 60 % 60, t % 60
            printf "\"GET /items/%d?page=2 HTTP/1.1\" 200 512 \"-\" \"curl/8.5.0\"\n", n % 5000
        }
    }' | gzip
}

cpu_seconds() {
    local TIMEFORMAT='%U %S'
    for _ in 1 2 3; do
        { time "$@" >"$work/output" 2>&3; } 3>&2 2>&1 || exit
    done | awk '{ print $1 + $2 }' | sort -n | sed -n 1p
}

seconds=()
for lines in "$small" "$((small * 10))"; do
    generate "$lines" >"$work/log.gz"
    baseline=$(cpu_seconds gzip -t "$work/log.gz")
    took=$(cpu_seconds "$program" backtest --json --log "$work/log.gz" --policies "$work/policies.toml")
    grep -q "\"requests\":$lines,\"unreadable\":0" "$work/output" || {
        echo "backtest did not read all $lines lines" >&2
        exit 1
    }
    suggested=$(cpu_seconds "$program" policies suggest --log "$work/log.gz")
    echo "$lines lines: backtest $took s, suggest $suggested s, gzip -t $baseline s"
    awk -v suggest="$suggested" -v backtest="$took" 'BEGIN {
        printf "suggest took %.1f times the CPU time of the backtest\n", suggest / backtest
    }'
    seconds+=("$took")
done
awk -v small="${seconds[0]}" -v large="${seconds[1]}" 'BEGIN {
    printf "10 times the lines took %.1f times the CPU time\n", large / small
}'
