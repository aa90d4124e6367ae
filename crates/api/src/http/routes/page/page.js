// Polls `/v1/cluster` and `/v1/traffic` every second. Their strings are inserted as text, never as HTML,
// because clients choose the names of keys.
"use strict";

const INTERVAL = 1000;
const POINTS = 120;
const byId = (id) => document.getElementById(id);
const plots = new Map();
let token = sessionStorage.getItem("token");
let before = null;

async function call(path, options = {}) {
  const headers = { ...options.headers };
  if (token) headers.authorization = `Bearer ${token}`;
  const response = await fetch(path, { ...options, headers, cache: "no-store" });
  const body = await response.json();
  if (response.ok) return body;
  const error = new Error(body.detail || `status ${response.status}`);
  error.status = response.status;
  throw error;
}

function cell(content, name = "") {
  const cell = document.createElement("td");
  if (name) cell.className = name;
  if (content instanceof Node) cell.append(content);
  else cell.textContent = content;
  if (name === "key") cell.title = content;
  return cell;
}

function fill(id, rows) {
  const lines = rows.map((cells) => {
    const row = document.createElement("tr");
    row.append(...cells);
    return row;
  });
  byId(id).tBodies[0].replaceChildren(...lines);
}

// The number format of the backtest report and `tollgate top`: 1 234 567.
const grouped = (number) => Math.round(number).toLocaleString("en").replaceAll(",", " ");
const rate = (number) => (number < 10 ? number.toFixed(1) : grouped(number));

function plot(points) {
  const space = "http://www.w3.org/2000/svg";
  const svg = document.createElementNS(space, "svg");
  svg.setAttribute("viewBox", `0 0 ${POINTS - 1} 100`);
  svg.setAttribute("preserveAspectRatio", "none");
  svg.setAttribute("role", "img");
  const most = Math.max(1, ...points.flatMap((point) => [point.admitted, point.refused]));
  svg.setAttribute("aria-label", `peak of ${rate(most)} per second`);
  for (const kind of ["admitted", "refused"]) {
    const line = document.createElementNS(space, "polyline");
    const start = POINTS - points.length;
    const at = (point, place) => `${start + place},${97 - (94 * point[kind]) / most}`;
    line.setAttribute("points", points.map(at).join(" "));
    line.setAttribute("class", kind);
    svg.append(line);
  }
  return svg;
}

function roundTrip(member) {
  const time = member.round_trip_ms === null ? "-" : `${member.round_trip_ms.toFixed(1)} ms`;
  const text = member.relayed_by ? `${time} via ${member.relayed_by}` : time;
  return cell(text, member.relayed_by || member.short_timeout ? "number trouble" : "number");
}

function showMembers(cluster) {
  const same = (value, own) => (value === null ? "unknown" : value === own ? value.slice(0, 8) : `${value.slice(0, 8)} differs`);
  fill("members", cluster.members.map((member) => [
    cell(member.id),
    cell(member.phase),
    cell(member.reachable ? "yes" : "no", member.reachable ? "" : "trouble"),
    cell(grouped(member.slots), "number"),
    cell(member.api),
    cell(same(member.placement, cluster.placement)),
    cell(same(member.policies, cluster.policies)),
    cell(member.replication_lag_ms === null ? "-" : `${member.replication_lag_ms} ms`, "number"),
    roundTrip(member),
  ]));
  byId("warnings").textContent = cluster.warnings.map((warning) => `Warning: ${warning}`).join("\n");
  byId("warnings").hidden = cluster.warnings.length === 0;
  const active = cluster.members.filter((member) => member.phase === "active").length;
  const troubles = [cluster.policies_error, cluster.certificates_error].filter(Boolean);
  const summary = byId("summary");
  summary.textContent = [`Node ${cluster.self}: ${active} of ${cluster.members.length} members active`, ...troubles].join("; ");
  summary.className = troubles.length ? "trouble" : "";
  for (const name of ["kill", "shadow"]) byId(name).setAttribute("aria-pressed", cluster.switches[name]);
}

function showLimits(traffic, now) {
  const seconds = before ? (now - before.now) / 1000 : 0;
  const totals = new Map();
  fill("limits", traffic.limits.map((limit) => {
    const name = JSON.stringify([limit.policy, limit.name]);
    totals.set(name, limit);
    const old = before?.totals.get(name);
    // A node that has restarted counts from zero.
    const since = (kind) => (old ? Math.max(0, limit[kind] - old[kind]) / seconds : 0);
    const point = { admitted: since("admitted"), refused: since("refused") };
    const points = [...(plots.get(name) || []), point].slice(-POINTS);
    plots.set(name, points);
    return [
      cell(limit.policy || "-"),
      cell(limit.name),
      cell(rate(point.admitted), "number"),
      cell(rate(point.refused), "number"),
      cell(rate(since("by_fallback")), "number"),
      cell(plot(points)),
    ];
  }));
  for (const name of plots.keys()) if (!totals.has(name)) plots.delete(name);
  before = { now, totals };
}

function showProtocols(protocols) {
  fill("protocols", protocols.map(({ protocol, calls, errors }) => [
    cell(protocol),
    cell(grouped(calls), "number"),
    cell(grouped(errors), "number"),
  ]));
}

function showKeys(id, keys, counted) {
  fill(id, keys.slice(0, 10).map((key) => [
    cell(key.limit),
    cell(key.key, "key"),
    cell(rate(key.checks / Math.max(1, counted / 1000)), "number"),
    cell(`${Math.round((100 * key.refused) / Math.max(1, key.checks))} %`, "number"),
  ]));
}

async function show() {
  try {
    const [cluster, traffic] = await Promise.all([call("/v1/cluster"), call("/v1/traffic")]);
    showMembers(cluster);
    showLimits(traffic, performance.now());
    showProtocols(traffic.protocols);
    showKeys("hottest", traffic.hottest, traffic.counted_ms);
    showKeys("refused", traffic.most_refused, traffic.counted_ms);
    byId("login").hidden = true;
    byId("content").hidden = false;
  } catch (error) {
    const summary = byId("summary");
    summary.textContent = error.status ? error.message : "Cannot reach this node; retrying";
    summary.className = "trouble";
    if (error.status === 401) {
      byId("login").hidden = false;
      byId("content").hidden = true;
      return;
    }
  }
  setTimeout(show, INTERVAL);
}

byId("login").addEventListener("submit", (event) => {
  event.preventDefault();
  token = byId("token").value;
  sessionStorage.setItem("token", token);
  show();
});

for (const name of ["kill", "shadow"]) {
  byId(name).addEventListener("click", async () => {
    const on = byId(name).getAttribute("aria-pressed") !== "true";
    if (!confirm(`Turn the ${name} switch ${on ? "on" : "off"} on every node?`)) return;
    try {
      const headers = { "content-type": "application/json" };
      const switches = await call(`/v1/switches/${name}`, { method: "PUT", headers, body: JSON.stringify({ on }) });
      byId(name).setAttribute("aria-pressed", switches[name]);
    } catch (error) {
      byId("summary").textContent = error.message;
    }
  });
}

show();
