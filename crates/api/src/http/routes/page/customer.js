// Looks up one customer by attributes or by a bare value, and keeps the result current.
// The look-up is also in the URL's fragment, which a browser sends to no server.

/** A bare value of this length that no attribute has usage for may be a credential, and stays out of the URL. */
const CREDENTIAL_LENGTH = 16;
const MAX_RELATED_KEYS = 5;
/** The latest runs of refusals that are shown unfolded. */
const SHOWN_REFUSALS = 5;
/** What is looked up: `attributes`, a bare `value` or null, and their `query`. */
let lookup = null;

function setLookup(attributes, value = null) {
  lookup = { attributes, value, query: queryOf(attributes, value === null ? {} : { value }) };
  byId("query").value = printable([value, pairsText(attributes)].filter(Boolean).join(" "));
}

async function lookUp(attributes, value = null) {
  setLookup(attributes, value);
  await showCustomer();
  byId("usage").focus({ preventScroll: true });
  byId("lookup-section").scrollIntoView({ block: "nearest" });
}

/** Starts the look-up that the URL names, if any. */
function lookUpFromUrl() {
  const pairs = [...new URLSearchParams(location.hash.slice(1))];
  const attributes = pairs.filter(([name]) => name.startsWith("attr.")).map(([name, value]) => [name.slice(5), value]);
  const value = pairs.find(([name]) => name === "value")?.[1] ?? null;
  if (attributes.length || value) lookUp(Object.fromEntries(attributes), value);
}

/** Puts the look-up in the URL, with each credential masked as the node has masked it. */
function updateUrl({ attributes, value }, usage) {
  const shown = [...usage.limits, ...usage.blocks].flatMap((it) => Object.entries(ownAttributes(it)));
  const masks = new Map(shown.filter(([, text]) => text.startsWith("***")));
  const isKnown = (name) => shown.some(([known]) => known === name);
  const isHarmless = (text) => text.length < CREDENTIAL_LENGTH || /^\*\*\*|^[\d./]+$|^[\da-f]*:[\da-f:./]+$/i.test(text);
  const pairs = Object.entries(attributes).filter(([name, text]) => isKnown(name) || isHarmless(text));
  const safe = Object.fromEntries(pairs.map(([name, text]) => [name, masks.get(name) ?? text]));
  const fragment = `#${queryOf(safe, value !== null && isHarmless(value) ? { value } : {})}`;
  if (location.hash !== fragment && (location.hash || fragment !== "#")) history.replaceState(null, "", fragment);
}

byId("lookup").onsubmit = (event) => {
  event.preventDefault();
  const words = unescaped(byId("query").value.trim()).split(/,?\s+(?=[\w.-]+=[^=])/);
  const pairs = words.map((word) => word.match(/^([\w.-]+)=([^=].*)$/s)?.slice(1));
  // Only the first word can lack a name.
  lookUp(Object.fromEntries(pairs.filter(Boolean)), pairs[0] ? null : words[0]);
};
window.onhashchange = lookUpFromUrl;

/** The attributes of a limit's key, and those of the customer as its tenant. */
const ownAttributes = (limit) => ({ ...limit.attributes, ...limit.tenant?.attributes });
const isOwn = (limit) => Object.keys(ownAttributes(limit)).length > 0;
/** Whether a limit's usage shows that the customer exists. A pause of a shared bucket does not. */
const identifies = (limit) => (limit.tenant ? limit.tenant.seen : isOwn(limit));

/** Whether a limit has something to tell about this customer. A shared counter does only if it refuses or lately did. */
function isInUse(limit) {
  const { counter, override, error } = limit;
  if (limit.tenant) return limit.tenant.seen || Boolean(counter?.reason);
  if (!isOwn(limit)) return Boolean(counter?.reason || limit.refusals);
  return Boolean(counter?.used || limit.tiers.some((tier) => tier.counter?.used) || limit.refusals || counter?.reason === "banned" || counter?.degraded || override?.attributes || (error && !limit.unknown_mask));
}

async function showCustomer() {
  const asked = lookup;
  if (!asked) return;
  const usage = await call(`/v1/usage?${asked.query}`).catch((error) => error);
  if (lookup !== asked) return;
  if (usage instanceof Error) {
    // A link that fails only for now, such as before signing in, is kept.
    if (usage.status === 400) history.replaceState(null, "", "#");
    const text = usage.status ? usage.message : "The node did not respond.";
    return reconcile(byId("usage"), [withId("error", element("div", element("p.trouble", text)))]);
  }
  const used = usage.limits.filter(isInUse);
  // A bare value that is in use as only one attribute becomes that attribute.
  const names = new Set([...used.filter(identifies), ...usage.blocks].flatMap((it) => Object.keys(ownAttributes(it))).filter((name) => !(name in asked.attributes)));
  if (asked.value !== null && names.size === 1) {
    setLookup({ [[...names][0]]: asked.value, ...asked.attributes });
    return showCustomer();
  }
  updateUrl(asked, usage);
  const card = (limit) => usageCard(limit, asked.attributes, usage.blocks.find((it) => !it.policy || it.policy === limit.policy));
  const isFound = usage.blocks.length || used.some(identifies) || usage.refusal_history?.refusals.length;
  const others = usage.limits.filter((limit) => !used.includes(limit));
  const unknown = others.filter((limit) => limit.unknown_mask);
  const unused = others.filter((limit) => !limit.unknown_mask);
  const reason = (it) => withId([it.policy, it.name], element("small", `${limitName(it.policy, it.name)}: ${it.reason}`));
  const folds = [
    ["unused", `${counted(unused.length, "limit")} that this key has not used`, unused.map(card)],
    ["unknown", `${counted(unknown.length, "limit")} that only the credential itself can look up`, unknown.map(card)],
    ["skipped", `${counted(usage.skipped.length, "limit")} that these attributes do not identify`, usage.skipped.map(reason)],
  ].filter(([, , items]) => items.length);
  reconcile(byId("usage"), [
    ...(usage.lacks_policy_files ? [withId("lacking", element("div", element("p.trouble", "This node has rejected a policy file, whose limits are not shown. Ask another node.")))] : []),
    ...(isFound ? [] : [noUsageCard(asked, usage)]),
    ...usage.blocks.map(blockCard),
    ...used.toSorted((one, other) => Boolean(other.counter?.reason) - Boolean(one.counter?.reason)).map(card),
    ...(usage.refusal_history ? refusalHistoryCards(usage.refusal_history) : []),
    ...relatedKeysCard(asked, isFound),
    ...folds.map(fold),
  ]);
}

/** A closed list of `items`. One that is already on the page is updated in place, so that it stays open. */
function fold([id, summary, items]) {
  const details = byId(`${id}-limits`) ?? withId(id, Object.assign(element("details", element("summary.muted"), element("div")), { id: `${id}-limits` }));
  setText(details.firstChild, summary);
  reconcile(details.lastChild, items);
  return details;
}

function noUsageCard({ attributes, value }, usage) {
  const own = usage.limits.filter(isOwn);
  const names = [...new Set(own.flatMap((limit) => Object.keys(ownAttributes(limit))))];
  const [title, advice] = !own.length ? ["No limit counts by this.", "Check the names of the attributes."]
    : own.some((limit) => limit.unknown_mask) ? ["No usage is known for this mask.", "No member has lately seen it. Give the credential itself."]
    : own.some((limit) => !limit.rule) ? ["No usage is counted for this key.", "Some of its limits are unlimited, and count nothing."]
    : ["No usage for this key.", `No limit by ${listed(names)} has a count for it. A value must match in full.`];
  const blockable = value === null ? attributes : /^[\d.]+\.\d+(\/\d+)?$|^[\da-f]*:[\da-f]*:[\da-f:./]*$/i.test(value) && { ip: value };
  return withId("none", element("div", element("div.heading", element("b", title), blockable && blockButton(blockable)), element("small", advice)));
}

/** The refused keys whose checks had the attributes or, if nothing was found, the recent keys with a similar value. */
function relatedKeysCard({ attributes, value }, isFound) {
  const wanted = [value, ...Object.values(attributes)].filter(Boolean).map((text) => text.toLowerCase().replace(/\*+$/, ""));
  const isSimilar = (key) => Object.values(key.attributes).some((text) => wanted.some((part) => text.toLowerCase().includes(part)));
  const isSeenWith = (key) => Object.entries(attributes).some(([name, text]) => key.seen_with?.[name] === text);
  const companions = latest.refused.flatMap((key) => Object.entries(key.seen_with)).map((pair) => ({ key: pair.join("="), attributes: Object.fromEntries([pair]) }));
  const keys = [...latest.refused, ...companions, ...latest.hottest].filter((key) => key.attributes && (isFound ? isSeenWith(key) : isSimilar(key)));
  const distinct = [...new Map(keys.map((key) => [key.key, key])).values()].slice(0, MAX_RELATED_KEYS);
  const links = distinct.map((key) => element("p", keyButton(key.key, { ...key.attributes, ...key.tier })));
  const title = isFound ? "Other keys of its checks were refused:" : "Similar keys among the busiest and most refused:";
  return links.length ? [withId("related", element("div", element("small", title), ...links))] : [];
}

/** Lists the customer's refusals, newest first, and says where the list is incomplete. */
function refusalHistoryCards({ since_ms: since, refusals, gaps, missing }) {
  const time = (ms) => new Date(ms).toLocaleString();
  const lines = refusals.toReversed().map((span) => withId([span.from_ms, span.policy, span.limit, span.reason, span.attributes, span.varying], element("p",
    element("b", limitName(span.policy, span.limit)),
    ` refused ${counted(span.count, "check")} (${span.reason}) from ${time(span.from_ms)} to ${time(span.last_at_ms)}. `,
    element("small", [pairsText(span.attributes), ...span.varying.map((name) => `${name}=(various)`)].join(" ")))));
  const reasons = [...Map.groupBy(Object.keys(missing), (id) => missing[id])];
  const card = withId("history", element("div",
    element("small", `${lines.length ? "Refusals" : "No refusal is known"} since ${time(since)}${lines.length ? ":" : "."}`),
    ...lines.slice(0, SHOWN_REFUSALS),
    ...gaps.map((gap) => element("small.trouble", gap.from_ms === gap.to_ms ? `${gap.cause}.` : `Refusals from ${time(gap.from_ms)} to ${time(gap.to_ms)} may be missing: ${gap.cause}.`)),
    ...reasons.map(([reason, ids]) => element("small.trouble", `Those of ${listed(ids)} are missing: ${reason}.`))));
  const earlier = lines.slice(SHOWN_REFUSALS);
  return earlier.length ? [card, fold(["refused", "Earlier refusals", earlier])] : [card];
}

/** @param {{count: number, last_at_ms: number}} refusals */
function refusalsText({ count, last_at_ms: last }, whose) {
  return `Refused ${counted(count, "check")}${whose} in the last hour, last at ${new Date(last).toLocaleTimeString()} (${duration(nodeTime - last).split(" ")[0]} ago).`;
}

function overrideText(override) {
  const expiry = override.expires_at_ms === null ? "does not expire" : `expires in ${duration(override.expires_at_ms - nodeTime)}`;
  return override.note ? `${expiry}. Note: ${override.note}` : `${expiry}.`;
}

function blockCard(block) {
  const title = element("span.trouble", `Blocked in ${block.policy ? `the policy ${block.policy}` : "all policies"}`);
  return withId(block.id, element("div",
    element("div.heading", title, removeButton(block)),
    element("small", `The block of ${pairsText(block.attributes) || "this customer"} ${overrideText(block)}`)));
}

function usageCard(limit, given, block) {
  const { counter, tier, rule } = limit;
  const unknown = limit.depends_on;
  const isAssumed = unknown.length > 0;
  const isBanned = counter?.reason === "banned" && counter.cause !== "paused";
  const notes = [
    tier?.unlisted
      ? `Default tier, because ${tier.attribute}=${tier.value ?? "***"} is not listed.`
      : tier?.value && `Tier of ${tier.attribute}=${tier.value}.`,
    limit.override && `Set by an override that ${overrideText(limit.override)}`,
  ];
  const actions = keyActions({ ...limit, block, isBanned, tier: tier?.value ? { [tier.attribute]: given[tier.attribute] } : {} });
  return withId([limit.policy, limit.name, limit.attributes, tier], element("div",
    element("div.heading", element("b", limitName(limit.policy, limit.name)), actions),
    element("small", [pairsText(limit.attributes), limit.tenant && "All tenants share this counter."].filter(Boolean).join(". ") || "All callers share this counter."),
    element("p", isAssumed ? `The limit depends on ${listed(unknown)}.` : ruleText(rule), " ", Boolean(rule?.shadow) && element("span.tag", "shadow")),
    counter && !isAssumed && meter(counter),
    counter && (!limit.tiers.length || counter.reason === "banned") && element("p", ...counterText(counter, isAssumed)),
    ...limit.tiers.map((it) => tierLine(tier.attribute, it)),
    Boolean(limit.refusals) && element("p.refused", refusalsText(limit.refusals, limit.tenant ? " of this tenant" : "")),
    Boolean(counter?.degraded) && element("p.trouble", "Counts may be missing. The top of this page names the cause."),
    limit.error && element(limit.unknown_mask ? "small" : "p.trouble", `Usage is unknown: ${limit.error}.`),
    isAssumed && element("small", `Add ${unknown.map((name) => `${name}=…`).join(" ")} to see this customer's own limit.`),
    ...ruleDetails(limit),
    ...notes.filter(Boolean).map((note) => element("small", note))));
}

function tierLine(attribute, { value, rule, counter }) {
  const usage = counter ? `${grouped(counter.used)} used, ${grouped(counter.remaining)} left of ` : "";
  return element("p", element("b", value === null ? "Otherwise" : `If ${attribute}=${value}`), `: ${usage}${ruleText(rule)}`);
}

function meter(counter) {
  const level = element(counter.reason ? "div.refused" : "div.admitted");
  level.style.width = `${Math.min(100, (100 * counter.used) / (counter.capacity || 1))}%`;
  return element("div.meter", level);
}

function counterText(counter, isAssumed) {
  const reset = counter.used ? `; fully available again in ${duration(counter.reset_after_ms)}` : "";
  const used = `${grouped(counter.used)} used${isAssumed ? "" : `, ${grouped(counter.remaining)} left${reset}`}. `;
  if (counter.cause === "paused") return [used, element("span.trouble", `Paused for ${duration(counter.retry_after_ms)}. Reset lifts the pause.`)];
  if (counter.reason === "banned") return [used, element("span.trouble", `Banned for ${duration(counter.retry_after_ms)}.`)];
  return [used, counter.reason && !isAssumed && element("span.trouble", "At the limit.")];
}
