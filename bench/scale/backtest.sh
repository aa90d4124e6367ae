#!/usr/bin/env bash
# Measures the CPU time of `tollgate backtest` and `tollgate policies suggest` on gzipped logs of LINES and
# 10 x LINES lines (best of three), with `gzip -t` as a baseline. Then compares policies of 8 and 64 limits with one
# limit, on 20,000 lines. Fails if a backtest does not read every line.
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

limit() {
    printf '[[limit]]\nname = "%s"\nmatch.path = "%s"\nkey = ["ip"]\nlimit = %d\nwindow = "%ds"\n' "$@"
}

# The busiest clients exceed half of each of these limits, so every limit has an alternative that differs.
for n in {1..8}; do
    limit "all-$n" '/items/*' "$((10 + 10 * n))" "$((15 * n))"
done >"$work/matching.toml"
{
    limit site '/*' 120 60
    for n in {0..62}; do
        limit "route-$n" "/items/$n" 4 60
    done
} >"$work/routes.toml"

# Usage: generate LINES PATHS
# 100 requests per second from 10,000 clients of skewed activity, up to 5 s out of order.
generate() {
    awk -v lines="$1" -v paths="$2" 'BEGIN {
        srand(1)
        for (n = 0; n < lines; n++) {
            t = int(n / 100 + rand() * 5)
            client = int(rand() ^ 3 * 10000)
            printf "10.0.%d.%d - - [%02d/Mar/2026:%02d:%02d:%02d +0000] ", client / 250, client % 250,
                1 + t / 86400, t / 3600 % 24, t / 60 % 60, t % 60
            printf "\"GET /items/%d?page=2 HTTP/1.1\" 200 512 \"-\" \"curl/8.5.0\"\n", n % paths
        }
    }' | gzip
}

cpu_seconds() {
    local TIMEFORMAT='%U %S'
    for _ in 1 2 3; do
        { time "$@" >"$work/output" 2>&3; } 3>&2 2>&1 || exit
    done | awk '{ print $1 + $2 }' | sort -n | sed -n 1p
}

# Usage: backtest_seconds POLICIES LINES
backtest_seconds() {
    cpu_seconds "$program" backtest --json --log "$work/log.gz" --policies "$work/$1.toml" || exit
    grep -q "\"requests\":$2,\"unreadable\":0" "$work/output" || {
        echo "backtest did not read all $2 lines" >&2
        exit 1
    }
}

seconds=()
for lines in "$small" "$((small * 10))"; do
    generate "$lines" 5000 >"$work/log.gz"
    baseline=$(cpu_seconds gzip -t "$work/log.gz")
    took=$(backtest_seconds policies "$lines")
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

generate 20000 63 >"$work/log.gz"
one=$(backtest_seconds policies 20000)
matching=$(backtest_seconds matching 20000)
routes=$(backtest_seconds routes 20000)
awk -v one="$one" -v matching="$matching" -v routes="$routes" 'BEGIN {
    printf "20000 lines: one limit %s s\n", one
    printf "8 limits that all match took %.1f times the CPU time\n", matching / one
    printf "a site-wide limit and 63 routes took %.1f times the CPU time\n", routes / one
}'
