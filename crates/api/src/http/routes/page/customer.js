// Looks up one customer by attributes, and keeps the result current.

/** The attributes that are looked up. */
let customer = null;

async function lookUp(attributes) {
  customer = attributes;
  byId("query").value = pairsText(attributes);
  await showCustomer();
  byId("usage").focus({ preventScroll: true });
  byId("lookup-section").scrollIntoView({ block: "nearest" });
}

byId("lookup").onsubmit = (event) => {
  event.preventDefault();
  const words = byId("query").value.trim().split(/,?\s+(?=[\w.-]+=[^=])/);
  const pairs = words.map((word) => word.match(/^([^=\s]+)=(.+)$/)?.slice(1));
  if (pairs.every(Boolean)) return lookUp(Object.fromEntries(pairs));
  customer = null;
  showUsageError("Write name=value, such as ip=203.0.113.7. Separate several attributes with spaces.");
};

function showUsageError(text) {
  reconcile(byId("usage"), [withId("error", element("div", element("p.trouble", text)))]);
}

async function showCustomer() {
  const attributes = customer;
  if (!attributes) return;
  const usage = await call(`/v1/usage?${queryOf(attributes)}`).catch((error) => error);
  if (customer !== attributes) return;
  if (usage instanceof Error) return showUsageError(usage.status ? usage.message : "The node did not respond.");
  const parts = [...usage.blocks.map(blockCard), ...usage.limits.map((limit) => usageCard(limit, attributes))];
  if (!usage.limits.length && !usage.blocks.length) {
    const heading = element("div.heading", "No limit counts by these attributes.", blockButton(attributes));
    parts.push(withId("none", element("div", heading)));
  }
  if (usage.skipped.length) {
    const reasons = usage.skipped.map((it) => element("small", `${limitName(it.policy, it.name)}: ${it.reason}`));
    parts.push(withId("skipped", element("details", element("summary.muted", `Limits not shown: ${reasons.length}`), ...reasons)));
  }
  reconcile(byId("usage"), parts);
}

function overrideText(override) {
  const expiry = override.expires_at_ms === null ? "does not expire" : `expires in ${duration(override.expires_at_ms - nodeTime)}`;
  return override.note ? `${expiry}. Note: ${override.note}` : `${expiry}.`;
}

function blockCard(block) {
  const title = element("span.trouble", `Blocked in ${block.policy ? `the policy ${block.policy}` : "all policies"}`);
  return withId(block.id, element("div",
    element("div.heading", title, removeButton(block)),
    element("small", `The block of ${pairsText(block.attributes)} ${overrideText(block)}`)));
}

function usageCard(limit, given) {
  const { counter, tier, rule } = limit;
  const isAssumed = tier?.assumed;
  const notes = [
    tier?.value && `Tier of ${tier.attribute}=${tier.value}.`,
    limit.override && `Set by an override that ${overrideText(limit.override)}`,
    limit.conditions.length && `Counts only checks with: ${limit.conditions.join("; ")}.`,
  ];
  const actions = keyActions({ ...limit, tier: tier?.value ? { [tier.attribute]: given[tier.attribute] } : {} });
  return withId([limit.policy, limit.name, limit.attributes, tier], element("div",
    element("div.heading", element("b", limitName(limit.policy, limit.name)), actions),
    element("small", pairsText(limit.attributes) || "All callers share this counter."),
    element("p", ruleText(rule), " ", Boolean(rule?.shadow) && element("span.tag", "shadow")),
    counter && meter(counter, isAssumed),
    counter && element("p", ...counterText(counter, isAssumed)),
    Boolean(counter?.degraded) && element("p.trouble", "Saved counts may still be missing."),
    limit.error && element("p.trouble", `Usage is unknown: ${limit.error}.`),
    Boolean(isAssumed) && element("small.refused", `The default tier is assumed. Add ${tier.attribute}=… to see this customer's own limit.`),
    ...notes.filter(Boolean).map((note) => element("small", note))));
}

function meter(counter, isAssumed) {
  const level = element(counter.reason && !isAssumed ? "div.refused" : "div.admitted");
  level.style.width = `${Math.min(100, (100 * counter.used) / (counter.capacity || 1))}%`;
  return element("div.meter", level);
}

function counterText(counter, isAssumed) {
  const reset = counter.used ? `; empty in ${duration(counter.reset_after_ms)}` : "";
  const used = `${grouped(counter.used)} used, ${grouped(counter.remaining)} left${reset}. `;
  if (counter.reason === "banned") return [used, element("span.trouble", `Banned for ${duration(counter.retry_after_ms)}. Reset lifts the ban.`)];
  return [used, counter.reason && !isAssumed && element("span.trouble", "At the limit.")];
}
