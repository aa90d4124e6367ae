//! The prose of the document, in Markdown: the rules that no single field or header states.

/// The description of the whole API.
pub(super) const API: &str = r#"A distributed rate limiter with no central store.

## Requests and errors

Send bodies as JSON. A request without `Content-Type` is read as JSON unless it has an `Origin` header, because web
pages can send such requests without a CORS preflight.

An error is a problem details object (RFC 9457), which has no `allowed`. An invalid request changes nothing. Besides the
statuses that it lists, any operation can respond with these:

- 405: the method is wrong, and `Allow` lists the right ones. A required token is checked first.
- 431: the headers are too large. With `Retry-After: 1`, the node has no memory for them at the moment.

End users choose the values in keys, so escape them for display. For the operations under `/v1/cluster/`, the node asks
all members, and responds within 4 s with what they have sent by then.

## Rate limit headers

Decisions have headers for their enforced limits, in the families that the policy's `headers` selects. Inline limits
use the default families.

- Times are rounded up to seconds. The drafts' syntax caps numbers at 999999999999999.
- For a fixed window, `X-RateLimit-Reset` is its end. That is the same on all nodes if their clocks and response times
  are within 0.5 s.
- `RateLimit-Policy` has no `w` for a window under one second, or for a concurrency limit, which has
  `qu="concurrent-requests"`. Drafts 6 and 7 require `w`, so they omit those limits, and the header if none is left.
- Drafts 6 and 7 forbid equal capacities, and draft 12 forbids names that differ only in case. Of such limits the header
  lists the most restrictive one, or else the first.
- For a refusing limit, `t` is its own retry time. It is omitted if no retry can succeed or the whole quota is available.

## Cancelling a check

With `Tollgate-Withdraw: on-close`, a caller cancels its check by closing the connection or its sending side, or by
resetting the HTTP/2 stream, before the response is sent. If the node has not decided the check yet, it skips it with
status 499. Otherwise it rolls back the charges, permits and usage. Without the header, the check stays charged. This
does not work over HTTP/3. With the same header, the gRPC listener skips or refunds a call that is reset.

The node confirms its support by returning the header, except from forward-auth, whose headers reach end users. An HTTP
proxy may not pass a close on. A caller that repeats cancelled checks therefore sends `Tollgate-Withdraw: if-direct` and
`Connection: keep-alive, tollgate`. If a proxy has changed `Connection`, the node still cancels checks, but withholds
its confirmation so that the caller repeats nothing, unless `http.proxy_passes_close` is set.

## Adjustments

A refund, a settlement or a report names its check by the decision ID, which is the decision's `id`. Any node accepts
it, once. It is valid for the longest window of its limits, or for a bucket the time to drain it, or for an hour if a
limit has both `meter` and `refund_statuses`. The check's `ttl_ms` extends that. No ID lasts more than an hour, and IDs
expire sooner if the memory for used IDs is full.

- 200 with empty `limits`: nothing was charged, because the check was refused, was a peek or matched no limit, or a
  refund covers only permits. Such a request can be repeated, unless it corrects metered units without a counter.
- 400: the adjustment does not fit the check, such as a report for limits that do not count failures.
- 404: the ID is invalid, expired or from another cluster.
- 503: a counter is missing, the node is stopping and cannot reach an owner, or 4,096 adjustments are queued. Nothing
  was changed and the ID stays valid, so retry.

## Connections

- A node holds 16,384 connections, or what the open-file limit allows; it raises its soft limit. Further ones wait, up
  to 16,384 for each listener or `net.core.somaxconn` if that is less. Above two thirds of the limit, HTTP/1 responses
  other than probes have `Connection: close`, so that every client gets a turn.
- Request headers have at most 64 KiB, and 1,024 lines on HTTP/1. They must arrive within 10 s. A connection that is
  late with them, or sends no first request, is closed within 13 s, or earlier if there are too many such connections.
- A body has at most 1 MiB, and must arrive within 10 s. After rejecting an HTTP/1 request, the node discards up to
  4 MiB more of it, so that the client sees no reset.
- An HTTP/2 connection has at most 128 concurrent requests, or 4,096 with TLS. Once it has about 8 MiB of unread
  responses of `/v1/checks`, further batches wait.
- A connection that is idle, or whose responses are not read, is closed after 75 to 80 s. An idle HTTP/2 connection ends
  with GOAWAY, and a request that crosses that frame gets its response. A PING does not change the timeout.
- A node that is leaving ends each HTTP/1 connection with a `Connection: close` response. Requests pipelined behind it
  are neither answered nor counted, so send them again.
- HTTP/3 has the limits of HTTP/2, but excess connections are closed, and an oversized or slow request ends only its own
  stream. An idle connection ends after the client's idle timeout, at most two minutes, unless the node is holding a
  response. Any `:authority` is accepted."#;

pub(crate) const CHECK: &str = "\
Every matching limit must admit the check, or nothing is charged. If no limit matches, the check is admitted. The status
is 400 if a `required` attribute is absent, a cost is invalid, or only concurrency limits match, which need
`/v1/acquire`.

A check, reserve or acquire with `max_wait_ms` waits for its turn, and its body may have up to 16 KiB:

- A `leaky-bucket` whose `queue` holds all callers serves them in order of arrival, across nodes. A caller that
  disconnects loses its turn.
- Otherwise the node retries the check until it fits. For each key and tenant, only the oldest waiting check is retried,
  and metrics count each attempt. The order across nodes is approximate.
- A 503 is sent at once, and so is a 429 if the turn is known to come too late.
- A node that holds 10,000 responses, or is stopping, refuses checks that would have to wait.

An invalid `wait` or `max_wait_ms` gets 400, and other query parameters are ignored.";

pub(crate) const CHECKS: &str = "\
The response has status 200 and no rate limit headers. The result of an invalid check lacks `allowed`, and does not
affect the others. Checks of one key are decided in order, unless the key fails over or changes owner meanwhile. A large
batch is decided in turns. The whole request gets 400 if `checks` is too long or not an array, or the JSON is invalid,
as with an unpaired surrogate.

With `Content-Type: application/http`, the body is instead up to 32 HTTP/1.1 requests for `/v1/check` or
`/v1/check-request`. A response with status 200 holds their responses in order, each as it would be alone. With any
other status, the node has decided nothing.

- Each inner request needs `Content-Length`, and may have up to 16 headers. Its target may be an absolute URL.
- An inner request with a query or another path gets a 400 of its own. `Transfer-Encoding`, or `Content-Length` lines
  that differ, make the whole batch a 400.
- Only the outer request carries the token and this operation's headers. Metrics count both outer and inner requests.";

pub(crate) const EXPLAIN: &str = "\
Takes the body of a policy check. An exemption has no entry of its own, but is named in the reasons of the limits that
it lifts. The 404 for an unknown policy lists the valid names.";

pub(crate) const FORWARD_AUTH: &str = "\
The node derives the attributes from the forwarding headers, such as `X-Forwarded-For`, `X-Forwarded-Method` and
`X-Forwarded-Uri`, and ignores the body. The cost is 1 unless a limit sets it, and the node does not wait out a leaky
bucket's delay. Values of any length and content are matched in full and counted by their hash.

A request that lacks a `required` attribute, has two values for a key, or has a malformed cost, limit or period start,
gets 400 and a message that names the attribute, without `Retry-After` or rate limit headers. A body without the length
that a limit needs gets 411. Both get `deny_status` instead if the URL sets it, or if it is 401 or 403.

With the policy's `refusal_page`, a request whose `Accept` names `text/html` gets a page in English that loads nothing,
and in which markup in the message stays text. Any other gets JSON, whose `message` is the `refusal_message`, or with
only `refusal_page` the page's heading and its sentence about the wait. Of several refusing limits, the one with the
longest wait supplies the message.

Invalid HTTP is rejected before any check, with an empty body. A control character other than tab in a header gets 400.
So does a URL with an unencoded space, control character, `<`, `>` or invalid UTF-8, a backtick in its path, or a double
quote in its query. That affects only proxies that append the client's URL, such as Envoy.";

pub(crate) const CHECK_REQUEST: &str = "\
The node derives the attributes from the description. It reads the client's address from a header only if `peer` is in
the body's `trusted_proxies`, whatever the node's `http.trusted_proxies`, and reads no other forwarding header. Without
that list, it takes the header's last address if `peer` is private, and that address earns no exemption. A refusal
has `allowed`, unlike an error. An error's `field` is `body` for an unknown or mistyped field.

**Send only what the policy reads.** Start with an empty string as `fields`, and then repeat the last `Tollgate-Fields`.
If the list lacks something, the node charges nothing, and responds with 428 and the list to repeat the call with. Its
entries are:

- `header.NAME`: the lines of that header, whose name is in lower case.
- `query.NAME`, `cookie.NAME`: the parameters with that decoded name, or those cookies.
- `url.query`: the whole query.
- `*`: everything. It replaces a list of over 1,000 bytes.
- `permit`: nothing. An admission may hold permits, so read the response even if the end user has left.

A call with `fields` takes the permits of concurrency limits, all or nothing with the other limits.

**Report a response.** If the decision's `Tollgate-Report` lists the response's status, repeat the call with `status`.
That charges only the limits with `statuses`, and responds with their decision, which is a refusal once the key is
banned. A report cannot be adjusted, and counts again if you repeat it. A caller of `/v1/check` can report too, with its
own values in `attributes`.";

pub(crate) const RESERVE: &str = "\
An unsettled reservation stays charged. An estimate of 0 is admitted while one unit is free, and charges nothing until it
is settled. An omitted cost attribute counts as 0, unless the limit has `required = true`.";

pub(crate) const ACQUIRE: &str = "\
Takes a permit from each concurrency limit, all or nothing with the other limits. A permit that is never released expires
after its `ttl`, by default ten minutes, or sooner if it is a lease. A refusal for lack of a permit says to retry in a second.";

pub(crate) const SETTLE: &str = "\
A limit whose cost is not given keeps its estimate. If no limit uses the given cost, the response is 400 and the ID stays
valid. A higher cost is charged even beyond the limit: `used` shows the debt, and `remaining` is 0 until it expires. If
the estimate has already expired from its counter, the node charges only what the actual cost adds to it.";

pub(crate) const REFUND: &str = "\
The role `check` suffices for a refund that the check's limits ask for. A refund does not release permits. After a reset
of the key or a node's failure, it can return too little or too much.

Without an ID, send the body of a check, without `peek`. Every matching limit subtracts the cost that it would charge, so
a limit with its own `cost` ignores the body's. It takes the oldest counts first, and never goes below zero. The response
then has no `id`.";

pub(crate) const REPORT: &str = "\
Such a limit charges every attempt. `success` removes the check's charge. With `failure`, the charge stays and counts
towards a `ban`.";

pub(crate) const RELEASE: &str = "\
Any node accepts a release. Releasing twice or after expiry returns 200 and does nothing. The charges of the policy's
other limits stay, and only a refund returns them.";

pub(crate) const RENEW: &str = "\
A caller that sends `Tollgate-Supports: lease` gets permits that expire 20 s after their admission or last renewal, and at
the latest after a `ttl` that their limit states. Any node accepts a renewal, and skips IDs that are invalid.

A renewal restores a permit that a fault has lost, even beyond the limit. Stop renewing a permit before you release it.
The owner remembers a reset, and the release of a permit that is `renew_ms` old, for 20 s, so a renewal that is still on its
way restores neither.";

pub(crate) const PAUSE: &str = "\
During the pause, every node refuses those keys for all tenants, with 429, the `cause` `paused` and the remaining time as
`Retry-After`. A check with `max_wait_ms` keeps waiting, and a leaky bucket gives it a new turn. The node cannot hold back
a caller that is already sleeping for its `delay_ms`.

A pause keeps the counts, and is replicated and saved like a ban. A reset lifts it. On a limit with `ban`, it is reported
as a ban. A node may still repeat an earlier refusal for a second, or spend its credit. A fallback and an `unlimited`
override ignore the pause.

The status is 400 if no limit applies, and 503 if an owner did not confirm within the check deadline; repeat the request
then.";

pub(crate) const KEY: &str = "\
Give every key attribute, and any that selects a tier. Other attributes matter only to blocks. The node asks only the
owner, so the status is 503 during a failover. An unlimited tier and an unknown masked key get 404. With `domain`, the
response has the domain as `policy`.

With `blocked_by` or `unlimited_by`, the fields `allowed`, `reason` and `retry_after_ms` follow the override, while the
others still describe the counter. For a banned key, `used` is the real usage, whereas a check reports the whole limit as
used.";

pub(crate) const RESET: &str = "\
The response is 204 once the owner has reset the counter, and all nodes follow within a second. After a 503 the reset may
or may not have happened, and it is safe to repeat. A reset of a saved counter gets 503 while a node is restoring, because
the restore would undo it. Naming a tenant of a shared bucket gets 400, because the reset affects all tenants.";

pub(crate) const USAGE: &str = "\
Reads without charging, and lists past refusals. A limit is listed if all its key attributes are given and no given
attribute excludes it. More than 256 such limits are a 400. For a shared bucket, the attributes of `fair_by` also identify
the counter. A counter has an `error` if its owner did not respond or a masked key is unknown.";

pub(crate) const TRAFFIC: &str = "\
`hottest` and `most_refused` have up to 20 keys each, highest first, sampled over the last 10 to 20 seconds. A key's
attributes are truncated to 64 characters. A key that was admitted only once is usually left out.";

pub(crate) const CLUSTER_TRAFFIC: &str = "\
A check counts once, however many limits it has. Peeks do not count, and each Envoy descriptor is a check. Each member
contributes its 1,000 busiest limits, and its top 80 keys to `hottest` and `most_refused`. Each merged list has up to 20
keys.

The top-level lists of limits and keys count a refusal in shadow mode as refused, whereas `total`, `per_second`, `history`
and `members` count its check as admitted. `enforced` and `would_refuse` keep the two kinds apart.";

pub(crate) const WARNINGS: &str = "\
Programs should read a warning's `kind`, because its `message` may change. A new pause appears within 2 s.";

pub(crate) const EVENTS: &str = "\
Lists the last 1,000 changes and the last 100 events of each other type in the members' histories. A member keeps at most
480 KiB of changes and 128 KiB of each other type. A token with `policies` sees only the events that name one of them.";

pub(crate) const CLUSTER_USAGE: &str = "\
Only the command is stable: any release may change `poll` and the response. The status is 503 if the member does not respond.";

pub(crate) const ERASE: &str = "\
Removes the refusals, listed bans and recent events that have this value. Counters, bans themselves, overrides and event
files stay. It responds once every member has rewritten its files. The status is 503 if one has not, and the others then have erased the customer.";

pub(crate) const TENANTS: &str =
    "Names come from sampled checks, so a rare tenant may be left out under load.";

pub(crate) const TAP: &str =
    "The first call with a `session` starts sampling. The query may have 4,096 bytes.";

pub(crate) const POLICIES: &str = "A condition lists at most 8 values.";

pub(crate) const SET_OVERRIDES: &str = "\
A batch is set as a whole or not at all. Setting the same override or block again replaces it whole, and keeps its id.
Each change is logged with its author. Text is stored as written, so `Bob` and `bob` are two blocks, even under
`ignore_case`. A value selects checks as it is written, and as it appears in an HTTP request.

These values get 400, because they would not match or would store a secret:

- `*` in `path`, `host` or `method`. Write `%2A` for a literal `*` in a path.
- Part of a mask, or a value that was shortened for display.
- A credential in the query of a path or URL. Use `query.NAME`.

The response's `warnings` name other values that may not match, such as a query in `path`, `header.authorization` without
its scheme, surrounding white space, or an attribute that no limit uses. Only this response also warns that the change:

- replaces an override, or does not lift the key's ban;
- reached only a minority, or no other member confirmed it, so that you should repeat it through another node;
- blocks private, exempt or trusted addresses, or one IPv6 address while a limit counts by /64;
- has no effect on Envoy's or the Redis protocol, or while the bypass or the shadow switch is on.

A credential is stored as a long mask, which selects only itself. The short mask from a report selects every credential
with that mask, which another has with a chance of at most 1 in 4 billion. The two forms are separate entries, and the
later one applies. A credential is stored as it appears in an HTTP request, so `bearer abc` becomes `Bearer abc`.

A 503, also for a removal, means that the node is still joining, or that its disk is failing. With a failing disk, the
change is in effect, and the node keeps trying to save it.";

pub(crate) const REMOVE_OVERRIDES: &str = "\
A credential and its mask count as the same. The status is 404 if nothing matches, and 409 if the key has overrides of
several limits, or an override and a block.";

pub(crate) const BYPASS: &str = "\
The change applies at once on this node, and within a second on the others. If this node cannot save it, the change still
applies, but the status is 503.

While the bypass is on, acquire and reserve succeed without charging, and acquire returns no `permit_id`. Adjustments and
`/v1/keys` work as usual. Earlier counts are kept until they expire, and apply again afterwards.";

pub(crate) const SHADOW: &str = "\
Treats every limit as if it had `shadow = true`. The change spreads and is saved like that of `/v1/switches/kill`.";

pub(crate) const READYZ: &str = "\
The body is `ready`, or with 503 one of `the node is joining`, `the node is copying overrides and switches`, `the node is
restoring saved counters` and `the node is leaving`.

A client whose check is late can read `Tollgate-Backlog`. Above 0, the node is busy, and the client should keep waiting.
If several probes in a row report 0, the late check is not at this node. Checks that asked to wait are not counted. A node
at its connection limit adds one, because the check's connection may still be waiting to be accepted.";
