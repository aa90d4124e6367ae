//! The paragraphs that end each command's help, and so its section of `docs/reference/commands.md`.
//!
//! clap does not wrap them, so their lines end by column 100.

pub(super) const PROGRAM: &str = "\
A command calls the node at 127.0.0.1:7600. On the node's host, it finds the generated token if it
runs as the node's user or as root. Elsewhere, pass --to and --token-file. The URL may have a path
prefix, for a reverse proxy. HTTPS uses HTTPS_PROXY, except on loopback; plain HTTP uses no proxy.
--ca-file also replaces SSL_CERT_FILE, and needs an https:// URL, as --cert-file does.

Each of these flags overrides its variable, and an empty variable counts as unset.
TOLLGATE_TOKEN_FILE is ignored if its file is unreadable. `tollgate node` takes that variable as its
operator token, so do not start a node while it names a team's token.

Exit codes:
  0    Success
  1    A negative result, such as a refused check or a failed test
  2    Invalid arguments, configuration or files, or the node rejected the request. Also a node
       that `check` cannot reach, or that does not answer a report of `follow`
  3    A port is in use, the data directory is locked or unwritable, a member is too old, the node
       or the key's owner is unreachable, or a change cannot be saved
  141  The output's reader stopped early, as `head` does";

pub(super) const DEV: &str = "\
The nodes serve HTTP on ports 7600, 7610 and 7620, gRPC at that port + 2 and Redis at + 3, or on a
free port if that one is taken. Each writes events.jsonl in its data directory. The cluster runs
until Ctrl-C, or until its last node exits.

The nodes run copies of --policies and --envoy-config, which you can edit too. An edited copy is
kept after exit. A later change of the original policy file replaces the copy, and saves your edits
as NAME.edited. After an invalid edit, the nodes keep their policies. Each Envoy domain must be in
one file.

To watch a failover, kill the node that `tollgate check` names, and repeat the check through
another. To restart it, run `tollgate node --config FILE`, and stop it before the next `dev`.";

pub(super) const NODE: &str = "\
Each flag has an environment variable, such as TOLLGATE_DATA_DIR for --data-dir
(TOLLGATE_QUIC_ADVERTISE for --advertise). Flags override variables, which override node.toml.

SIGTERM stops the node after a handoff of its counters, and SIGHUP reloads its files. It exits with
3 if an essential task stops; restart it then.";

pub(super) const POLICIES_DIFF: &str = "\
Without OLD, this needs the role read, and also exits with 1 if one of the cluster's overrides or
blocks may end. The response settings of a [[policy]] are not compared.

The callers of a policy that disappears go unchecked. To switch a policy off, keep a [[policy]] with
only its name.

--json prints `loses_state`, `removed_policies`, the ids in `ended_overrides`, and `changes`. Each
change has these fields:
  limit, change   POLICY/LIMIT, and added, removed or changed
  settings        The name, old and new of each; null is the default, and #... is a hash
  counts, bans    kept, partly_lost or lost; null if the old limit had none
  ends_overrides  Whether some of its overrides may stop applying
  loses_state     Whether a quota or ban would be lost";

pub(super) const REPLAY: &str = "\
The checks consume real quota. The exit code is 3 if one got no decision.";

pub(super) const STATUS: &str = "\
With --wide, `slots` is a member's share of the keys, out of 65,536, and `placement` and `policies`
are fingerprints that should be equal on all of one release. `lag` is the age of the oldest change
that the member has yet to receive from this node, and `rtt` is the round trip to it. --json prints
GET /v1/cluster, with `cluster_warnings`, `pauses` and `advice`, which has the info lines.

--expect compares limits, [attributes] and policy settings, but not comments, file names, overrides
or Envoy rules. It also fails if a member is down, does not report, runs another release or has
rejected a file. With a token that has `policies`, PATH must hold just those, and rejected files do
not count.

The exit code is 3 after any error from the node.";

pub(super) const WAIT: &str = "\
The cluster is stable when every member is active and responds, none is down, and all agree on which
node owns each key. The node in --to must also be ready, have finished its handoffs, and have copied
its counters to their standbys, so after a restart, name the restarted node. A node that has left
gracefully is no longer a member; pass --nodes to wait for its return.

The command also waits while the cluster warns of `rejected_checks`, because restarting the next node
could then leave that caller's requests unchecked.

The command keeps trying while the node does not listen. At the timeout, it prints what it still
waits for, and exits with 1.";

pub(super) const TAP: &str = "\
A check must pass all filters. A filter is an attribute's whole value, a network, a masked key,
policy=NAME, or an Envoy domain or descriptor entry, but not a pattern. Credentials are masked, and
values end after 256 characters. A token with `policies` sees only the checks of those.

Each member samples at most 50 matching checks a second, and holds 128 KiB of them. Standard error
says how many were left out, and which members cannot be seen. A member serves 16 taps at a time,
and ends one 15 s after its command stops.

--request follows no redirects, and trusts the system's CAs or SSL_CERT_FILE. It recognises its
requests by a random User-Agent. If checks come without headers, as from /v1/check, it goes by their
path, and cannot tell them from other traffic to that path.";

pub(super) const BANS: &str = "\
Owners know only hashes, so a node lists a key when it bans it for a response, or refuses it. In a
flood, it samples those refusals. --json has the bans of limits in shadow mode as `shadow_bans`.";

pub(super) const KEYS_SHOW: &str = "\
Give the attribute that selects a tier too, such as plan=pro. Without it, each tier gets a row.

A counter cannot be computed from a masked key, so each node remembers the counters of the last
16,384 that it has reported, until it restarts. For others, and for Envoy counters, `show` and
`reset` need the credential itself.";

pub(super) const SWITCH: &str = "\
`kill` is the bypass, which admits every request without counting it. `shadow` counts every request,
but refuses none.";

pub(super) const FORGET: &str = "\
Make sure that the node has stopped. If it is only cut off, both sides of the partition will admit
the whole limit without flagging their responses as degraded.";

pub(super) const FOLLOW: &str = "\
Example: tail -n 0 -F access.log | tollgate follow

The command ends with its input, and picks up a changed policy or token. It never blocks the pipe:
it drops reports once 16 MiB wait for the node, and reads only the first 1 MiB of a row. It also
drops rows that are old or untrustworthy, and prints why. HAProxy, Envoy and Traefik log a request's
start, so a slow request can be too old. A time without a zone is read in the host's zone or in UTC,
whichever is nearer to the present.

The client is the logged address, or the last of a logged list. A forwarding header counts only if
that address is in --trusted-proxies. A visitor must not be able to write the address:
  Envoy    Log downstream_remote_address as JSON, because the default format has only the header.
  Traefik  Log JSON. A user name can forge whole rows of the default format, so all are dropped.
  nginx    Do not use escape=none. A --log-format is rejected if unquoted text could shift fields.
If the JSON of Caddy or Traefik has a client other than the connection's address, the command starts
from that address, and also trusts the node's proxies.

Logs omit passwords, so a row with a user name gets the Authorization header `Basic REDACTED`,
unless a limit counts by that header. nginx's default format shows nothing of a bearer token, so
those failures do not count.";

pub(super) const BENCH: &str = "\
The checks consume real quota. Without --verdict, the command reports throughput and latency, and
uses neither a proxy nor a path prefix.

--verdict sends at most 500,000 checks of 10,000 clients, and none if the nodes' policy differs from
--policies. That comparison needs the role read, unless you pass both --allow flags. It cannot judge
a limit that is in shadow mode, counts statuses or limits concurrency. --json prints `passed`,
`problems`, `checks`, `failed`, `slowest_ms`, `saw_fault`, `limits` and `seconds`.

A key's excess is the units admitted without the flag `degraded`, beyond those that an exact limiter
admits. For a sliding window or log, it is the units above the limit in the fullest window. A key's
shortfall is the most units by which the cluster ever fell behind the exact limiter.

The test fails if a key's excess or shortfall is above its bound, which is the sum of these terms:
  Excess only
    Crashes     For each failover or further owner: max(1, limit / 32), plus 100 ms of the key's
                checks. If the window is under 2 s, the whole limit instead
    Two owners  What a standby admitted without the flag, if the owner decided again within 2 s
  Shortfall only
    Lost        The cost of each attempt that got no response
    In flight   100 ms of the key's checks for each failover, and another 100 ms if a different
                limit refused one of the key's checks
  Both
    Tolerance   The limit's tolerance times `exact`; after a fault, times `exact` plus the limit
    Timing      If charges expire during the run: the key's checks in one slice, a twentieth of the
                run and the slowest response time. Not for the excess of a sliding window or log";

pub(super) const COMPLETIONS: &str = "\
For Bash, add `source <(tollgate completions bash)` to ~/.bashrc.";
