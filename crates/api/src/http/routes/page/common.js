// What the page's scripts share: API calls, number formats and DOM helpers. The node joins the scripts into one file.
// Clients choose the names of keys, so every string is inserted as text, never as HTML.
"use strict";

const TIMEOUT_MS = 8000;
let token = sessionStorage.getItem("token");
/** The `name`, `role` and `policies` of a named token. Any other caller that sees the page may change everything. */
let grant = null;
const mayChange = () => !grant || grant.role === "operator";
const mayChangeAll = () => mayChange() && !grant?.policies;

function useToken(text) {
  token = text.trim();
  sessionStorage.setItem("token", token);
}

/** Calls the node. A failure has the `status` of the response, if there was one. */
async function call(path, method = "GET", json = undefined) {
  const headers = {};
  if (token) headers.authorization = `Bearer ${token}`;
  if (json) headers["content-type"] = "application/json";
  const signal = AbortSignal.timeout(TIMEOUT_MS);
  const response = await fetch(path, { method, headers, body: JSON.stringify(json), cache: "no-store", signal });
  if (response.status === 204) return { warnings: [response.headers.get("tollgate-warning") ?? []].flat() };
  if (response.ok) return response.json();
  const problem = await response.json().catch(() => ({}));
  throw Object.assign(new Error(problem.detail || `status ${response.status}`), { status: response.status });
}

/** A query string with `attr.NAME` for each attribute. */
function queryOf(attributes, others = {}) {
  const pairs = Object.entries(attributes).map(([name, value]) => [`attr.${name}`, value]);
  return new URLSearchParams([...Object.entries(others), ...pairs]);
}

// The formats of the backtest report: 1 234 567 and 4.56 %. The spaces do not break.
const grouped = (number) => Math.round(number).toLocaleString("en").replaceAll(",", "\u00a0");
const percent = (part, whole) => `${((100 * part) / (whole || 1)).toFixed(2)}\u00a0%`;
const rate = (number) => (number > 0 && number < 9.95 ? number.toFixed(1) : grouped(number));
const pairsText = (attributes) => Object.entries(attributes).map((pair) => pair.join("=")).join(", ");
const ruleText = (rule) => (rule ? `${grouped(rule.limit)} ${rule.summary.replace(/(?<=, (?:burst|queue) )\d+/, (size) => grouped(Number(size)))}` : "unlimited");
/** What `ruleText` leaves out of a limit, with a line for each part. */
const ruleDetails = ({ rule, conditions = [] }) => [
  rule?.costs && `Costs ${rule.costs}.`,
  rule?.statuses && `Counts responses with status ${rule.statuses}.`,
  conditions.length && `Applies to checks with: ${conditions.join("; ")}.`,
].filter(Boolean).map((line) => element("small", line));
const limitName = (policy, name) => (policy && !policy.startsWith("(") ? `${policy}/${name}` : name);

/** Controls, line separators, and characters that are invisible or change the direction of text. */
const UNPRINTABLE = /(?![\n\t])[\p{Cc}\p{Bidi_Control}\u200b\u2028\u2029\u2060\ufeff]/gu;
/** Writes such characters as `\u{202e}`, so that a key cannot pose as another or reverse the text beside it. */
const printable = (text) => text.replace(UNPRINTABLE, (it) => `\\u{${it.codePointAt(0).toString(16)}}`);
/** Undoes `printable`, for a key that was copied from the page. */
const unescaped = (text) => text.replace(/\\u\{([\da-f]{1,4})\}/g, (escape, hex) => {
  const character = String.fromCodePoint(parseInt(hex, 16));
  return printable(character) === escape ? character : escape;
});
const withStop = (text) => (/[.!?]$/.test(text) ? text : `${text}.`);
const counted = (count, noun) => `${grouped(count)} ${noun}${count === 1 ? "" : "s"}`;

/** A duration in its two largest units, such as "6 d 23 h". */
function duration(ms) {
  const seconds = Math.max(0, Math.ceil(ms / 1000));
  const parts = [[seconds / 86400, "d"], [(seconds / 3600) % 24, "h"], [(seconds / 60) % 60, "min"], [seconds % 60, "s"]];
  const first = parts.findIndex(([count]) => count >= 1);
  const shown = parts.slice(first, first + 2).filter(([count]) => count >= 1);
  return shown.map(([count, unit]) => `${Math.floor(count)}\u00a0${unit}`).join(" ") || "0\u00a0s";
}

/** Lists up to five names, with n2 before n10. */
function listed(names) {
  const sorted = names.toSorted(byName);
  return sorted.slice(0, 5).join(", ") + (sorted.length > 5 ? ` and ${sorted.length - 5} more` : "");
}

const byName = new Intl.Collator("en", { numeric: true }).compare;
const byId = (id) => document.getElementById(id);

/** Creates an element from "tag.class.class". Children that are null or false are left out. */
function element(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const made = document.createElement(tag);
  made.className = classes.join(" ");
  const shown = children.filter((child) => child !== null && child !== false);
  made.append(...shown.map((child) => (typeof child === "string" ? printable(child) : child)));
  return made;
}

/** A button. `subject` tells a screen reader which of several equal buttons this is. */
function button(text, subject, action) {
  const made = Object.assign(element("button", text), { type: "button", onclick: action });
  if (subject) made.setAttribute("aria-label", printable(`${text} ${subject}`));
  return made;
}

/** Changes a text only if it differs, so that a selection survives and a screen reader does not repeat it. */
function setText(target, text) {
  if (target.textContent !== printable(text)) target.textContent = printable(text);
}

/** Returns a function that gives the keyboard focus back to the element that has it now, or to its section if it is gone. */
function rememberFocus() {
  const focused = document.activeElement;
  const section = focused.closest("#usage, section");
  return () => focused === document.activeElement || (focused.isConnected ? focused : section)?.focus({ preventScroll: true });
}

/**
 * Makes `parent`'s children equal to `children`, matched by `data-id`, and replaces only the parts that differ.
 * A refresh thus keeps the keyboard focus and does not swallow a click.
 */
function reconcile(parent, children) {
  const restoreFocus = rememberFocus();
  const known = new Map([...parent.children].map((child) => [child.dataset.id, child]));
  const kept = children.map((child) => {
    const old = known.get(child.dataset.id);
    if (old?.children.length !== child.children.length) return child;
    [...child.children].forEach((part, at) => part.isEqualNode(old.children[at]) || old.children[at].replaceWith(part));
    return old;
  });
  for (const child of [...parent.children]) if (!kept.includes(child)) child.remove();
  kept.forEach((child, at) => parent.children[at] === child || parent.insertBefore(child, parent.children[at] ?? null));
  restoreFocus();
}

function withId(id, made) {
  made.dataset.id = JSON.stringify(id);
  return made;
}

/** Fills a table with `[id, ...cells]` rows, or shows the text `empty`. */
function fill(id, rows, empty) {
  const table = byId(id);
  const headings = table.tHead.rows[0].cells;
  const lines = rows.map(([rowId, ...cells]) => {
    cells.forEach((cell, at) => cell.matches(".number, .labelled") && (cell.dataset.label = headings[at].textContent));
    return withId(rowId, element("tr", ...cells));
  });
  if (!rows.length) lines.push(withId(null, element("tr", Object.assign(element("td.empty", empty), { colSpan: headings.length }))));
  table.tHead.hidden = !rows.length;
  reconcile(table.tBodies[0], lines);
}
