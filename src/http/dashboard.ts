/** Contains the HTML dashboard. It polls /state and inserts all user data as text, never as markup. */
const STYLE = `
:root {
  color-scheme: light dark; --ground: #f6f7f9; --card: #fff; --line: #d9dde3; --text: #1b1f24; --soft: #5b6470;
  --good: #1a7f4b; --bad: #b3261e; --warn: #8a5a00; --in: #2563c9; --out: #b4540a;
}
@media (prefers-color-scheme: dark) {
  :root {
    --ground: #14171b; --card: #1d2127; --line: #343b44; --text: #e6e9ed; --soft: #9aa4b0;
    --good: #4cc38a; --bad: #ff8a80; --warn: #e3b341; --in: #7cacf8; --out: #f0a35e;
  }
}
* { box-sizing: border-box; }
body {
  margin: 0 auto; max-width: 72rem; padding: 1.25rem 1rem 3rem; background: var(--ground); color: var(--text);
  font: 15px/1.5 system-ui, sans-serif; overflow-wrap: anywhere;
}
header { display: flex; flex-wrap: wrap; gap: .25rem .75rem; align-items: center; }
h1 { font-size: 1.35rem; margin: 0; }
h2 { font-size: 1rem; margin: 1.75rem 0 .5rem; }
h3 { font-size: .95rem; margin: 0; display: flex; gap: .5rem; justify-content: space-between; align-items: baseline; }
.state { font-size: .8rem; font-weight: 600; white-space: nowrap; border: 1px solid; border-radius: 1rem; padding: 0 .6rem; }
.good { color: var(--good); } .bad { color: var(--bad); } .warn { color: var(--warn); } .soft { color: var(--soft); }
h3 .soft { font-weight: 400; white-space: nowrap; }
.cards { display: grid; gap: .75rem; align-items: start; grid-template-columns: repeat(auto-fill, minmax(min(21rem, 100%), 1fr)); }
section:empty { display: none; }
.card { background: var(--card); border: 1px solid var(--line); border-radius: .6rem; padding: .75rem .9rem; }
.card p { margin: .5rem 0 0; }
.trouble { border-left: 4px solid var(--bad); } .warning { border-left: 4px solid var(--warn); }
dl { display: grid; grid-template-columns: max-content 1fr; gap: .1rem .9rem; margin: .4rem 0 0; }
dt { color: var(--soft); } dd { margin: 0; }
table { border-collapse: collapse; width: 100%; }
th { text-align: left; font-weight: 400; color: var(--soft); }
th, td { padding: .15rem .9rem .15rem 0; vertical-align: top; }
th:last-child, td:last-child { padding-right: 0; }
.name { white-space: nowrap; }
.number { text-align: right; font-variant-numeric: tabular-nums; white-space: nowrap; }
.lost { text-decoration: underline wavy var(--warn) 1px; text-underline-offset: 3px; }
code {
  display: block; margin-top: .2rem; font: .85em/1.5 ui-monospace, monospace; background: var(--ground); border-radius: .25rem;
  padding: .25em .5em;
}
svg { display: block; width: 100%; height: 4.5rem; margin-top: .5rem; }
polyline { fill: none; stroke-width: 2; vector-effect: non-scaling-stroke; stroke-linejoin: round; }
.in { color: var(--in); stroke: var(--in); } .out { color: var(--out); stroke: var(--out); }
`;

const HELPERS_SCRIPT = `
const find = (id) => document.getElementById(id);
function element(tag, content, kind) {
  const created = document.createElement(tag);
  if (Array.isArray(content)) created.append(...content);
  else if (content !== undefined) created.textContent = content;
  if (kind !== undefined) created.className = kind;
  return created;
}
function list(pairs) {
  return element("dl", pairs.flatMap(([name, value, kind]) => [element("dt", name), element("dd", value, kind)]));
}
function formatDuration(seconds) {
  if (seconds < 120) return Math.round(seconds) + " s";
  if (seconds < 7200) return Math.round(seconds / 60) + " min";
  return seconds < 172800 ? Math.round(seconds / 3600) + " h" : Math.round(seconds / 86400) + " days";
}
const secondsSince = (time) => Math.max(0, (Date.now() - Date.parse(time)) / 1000);
const ago = (time) => formatDuration(secondsSince(time)) + " ago";
const count = (number, noun) => number.toLocaleString("en") + " " + noun + (number === 1 ? "" : "s");
function formatBytes(bytes) {
  const power = Math.min(4, Math.floor(Math.log(Math.max(1, bytes)) / Math.log(1000)));
  return Number((bytes / 1000 ** power).toPrecision(3)) + " " + ["B", "KB", "MB", "GB", "TB"][power];
}
function section(id, title, parts) {
  const all = parts.length === 0 ? [] : [element("h2", title), element("div", parts, "cards")];
  find(id).replaceChildren(...all);
}
`;

const CARDS_SCRIPT = `
function problemCard({ subject, name, reason, code, since, stands }) {
  const where = { node: "This node", broker: "Broker", shard: "Stream " + name, table: "Table " + name }[subject];
  const card = element("div", [element("h3", [element("span", where), element("span", "for " + formatDuration(secondsSince(since)), "soft")])]);
  const rest = subject === "broker" ? ". Local writes are queued and will be published when the broker is available." : "";
  const advice = code === "missing_table" || code === "schema_mismatch"
    ? ": run the missing migration on this node"
    : "";
  card.append(element("p", reason + rest + advice));
  card.className = "card " + (stands ? "trouble" : "warning");
  return card;
}
function findingCard({ severity, title, items, consequence, remedy }) {
  const names = items.map(({ table, detail }) => table ?? detail).filter(Boolean);
  const more = names.length > 12 ? " and " + (names.length - 12) + " more" : "";
  const isError = severity === "error";
  return element("div", [
    element("h3", [element("span", title), element("span", severity, "state " + (isError ? "bad" : "warn"))]),
    element("span", names.slice(0, 12).join(", ") + more, "soft"),
    element("p", consequence),
    ...items.slice(0, 3).flatMap(({ sql }) => sql === undefined ? [] : [element("code", sql)]),
    element("p", remedy),
  ], "card " + (isError ? "trouble" : "warning"));
}
function describeLag({ state, stops, behind }) {
  if (state === "stopped") return "shut down";
  if (state === "silent") return "the node has exited or cannot reach the broker";
  return stops.length > 0 ? stops.join("; ") : behind.messages > 0 ? "catching up" : undefined;
}
function nodeCard(node, ownId) {
  const colon = node.name.indexOf(":");
  const path = node.name.slice(colon + 1);
  const file = path.slice(path.lastIndexOf("/") + 1) + (node.id === ownId ? " (this node)" : "");
  const machine = colon < 0 ? "" : node.name.slice(0, colon) + ": ";
  const runs = node.state === "runs";
  const state = element("span", runs ? "running" : node.state === "silent" ? "not responding" : node.state, "state " + (runs ? "good" : "bad"));
  const { messages, seconds } = node.behind;
  const reason = describeLag(node);
  return element("div", [
    element("h3", [element("span", machine + file), state]),
    list([
      ["lag", messages === 0 ? "none" : formatDuration(seconds) + ", " + count(messages, "message"), messages === 0 ? undefined : "warn"],
      ...reason === undefined ? [] : [["reason", reason, node.stops.length > 0 ? "bad" : undefined]],
      ["pending", node.pending === 0 ? "none" : count(node.pending, "change"), node.pending === 0 ? undefined : "warn"],
      ...runs ? [] : [["last seen", ago(node.time)]],
      ["path", path, "soft"],
      ["version", node.version, "soft"],
    ]),
  ], "card");
}
function leaseCard({ holder, use, queue, acquired, waitSeconds, rewinds, rewinding, writesOutside }, nodes, ownId) {
  const name = (id) => id === ownId ? "this node" : nodes.find((node) => node.id === id)?.name ?? id;
  const average = acquired === 0 ? "" : ", after " + Math.round(1000 * waitSeconds / acquired) + " ms on average";
  return element("div", [list([
    ["holder", holder === null ? "none" : name(holder) + " (" + use + ")"],
    ["waiting", queue.map(name).join(", ") || "none"],
    ["acquired here", count(acquired, "time") + average],
    ["rewinds", rewinds + (rewinding ? ", and one in progress" : ""), rewinds > 0 || rewinding ? "warn" : undefined],
    ["writes outside it", writesOutside.toLocaleString("en"), writesOutside > 0 ? "warn" : undefined],
  ])], "card");
}
function proxyCard({ requests }) {
  const row = ([outcome, total]) => [outcome, total.toLocaleString("en"), outcome === "unknown" && total > 0 ? "warn" : undefined];
  return element("div", [list(Object.entries(requests).map(row))], "card");
}
const CONFLICT_DESCRIPTIONS = {
  "insert/insert": "two nodes inserted rows with the same ID",
  "update/update": "two nodes updated the same row",
  "update/delete": "one node updated the row and another deleted it",
  "displaced": "another row has the same UNIQUE value",
  "skipped": "a node whose table has another key skipped the change",
  "rewound": "an unconfirmed write was undone when its node lost the write lease",
};
function conflictCard({ table, kind, time, winner, loser, restoreCommand, dismissCommand }) {
  const columns = [...new Set([...Object.keys(winner.row ?? {}), ...Object.keys(loser.row ?? {})])];
  const cellText = (row, column) => row === null ? "deleted" : column in row ? typeof row[column] === "string" ? row[column] : JSON.stringify(row[column]) : "";
  const rows = columns.map((column) => {
    const [won, lost] = [cellText(winner.row, column), cellText(loser.row, column)];
    return element("tr", [element("td", column, "soft name"), element("td", won), element("td", lost, won === lost ? undefined : "lost")]);
  });
  const head = element("tr", ["", "winner", "loser"].map((title) => element("th", title)));
  return element("div", [
    element("h3", [element("span", table), element("span", ago(time), "soft")]),
    element("span", CONFLICT_DESCRIPTIONS[kind] ?? kind, "soft"),
    element("table", [head, ...rows]),
    ...loser.row === null ? [] : [element("p", ["To restore the losing row: ", element("code", restoreCommand)])],
    element("p", ["To keep the winner: ", element("code", dismissCommand)]),
  ], "card");
}
function tableCard(titles, rows) {
  const cell = (tag) => (text, index) => element(tag, text, index > 0 ? "number" : undefined);
  const all = [element("tr", titles.map(cell("th"))), ...rows.map((row) => element("tr", row.map(cell("td"))))];
  return element("div", [element("table", all)], "card");
}
`;

const MAIN_SCRIPT = `
const POLL_INTERVAL_MS = 2000;
const MAX_SAMPLES = 90;
const NAMESPACE = "http://www.w3.org/2000/svg";
/** Samples of rows per second, oldest first. */
const rates = [];
let last;
function sampleRates({ rows }) {
  const sum = (direction) => rows.reduce((all, row) => all + row[direction], 0);
  const now = { time: performance.now(), in: sum("in"), out: sum("out") };
  if (last !== undefined) {
    const rate = (direction) => Math.max(0, now[direction] - last[direction]) * 1000 / (now.time - last.time);
    rates.push({ in: rate("in"), out: rate("out") });
    if (rates.length > MAX_SAMPLES) rates.shift();
  }
  last = now;
}
function rateCard() {
  const peak = Math.max(1, ...rates.flatMap((rate) => [rate.in, rate.out]));
  const chart = document.createElementNS(NAMESPACE, "svg");
  chart.setAttribute("viewBox", "0 0 " + (MAX_SAMPLES - 1) + " 100");
  chart.setAttribute("preserveAspectRatio", "none");
  for (const direction of ["in", "out"]) {
    const line = document.createElementNS(NAMESPACE, "polyline");
    line.setAttribute("class", direction);
    line.setAttribute("points", rates.map((rate, index) => MAX_SAMPLES - rates.length + index + "," + (98 - 96 * rate[direction] / peak)).join(" "));
    chart.append(line);
  }
  const now = rates.at(-1) ?? { in: 0, out: 0 };
  const legend = (direction, text) => element("span", text + " " + Math.round(now[direction]).toLocaleString("en"), direction);
  return element("div", [element("h3", [legend("in", "received"), legend("out", "sent")]), chart], "card");
}
function render({ report, nodes, conflicts, events, snapshots, ready }) {
  find("state").textContent = report === null ? "starting" : ready ? "replicating" : "needs attention";
  find("state").className = "state " + (ready ? "good" : report === null ? "warn" : "bad");
  if (report === null) return;
  find("database").textContent = report.db;
  sampleRates(report);
  section("problems", "Problems", report.problems.toSorted((a, b) => b.stands - a.stands).map(problemCard));
  const findings = (severity) => report.doctor?.findings.filter((finding) => finding.severity === severity).map(findingCard) ?? [];
  section("risks", "Data at risk (marmot doctor)", findings("error"));
  section("warnings", "Warnings (marmot doctor)", findings("warning"));
  section("nodes", "Nodes", nodes.map((node) => nodeCard(node, report.node)));
  section("lease", "Write lease", report.lease === undefined ? [] : [leaseCard(report.lease, nodes, report.node)]);
  section("proxy", "Proxy requests", report.proxy === undefined ? [] : [proxyCard(report.proxy)]);
  const busy = report.rows.toSorted((a, b) => b.in + b.out - a.in - a.out).slice(0, 8);
  const rows = busy.map((row) => [row.table, row.in.toLocaleString("en"), row.out.toLocaleString("en")]);
  section("rows", "Rows per second", [rateCard(), ...rows.length === 0 ? [] : [tableCard(["total since startup", "received", "sent"], rows)]]);
  section("conflicts", "Unresolved conflicts", conflicts.map(conflictCard));
  const stored = snapshots.map(({ time, bytes, stored }) => [ago(time), formatBytes(bytes), formatBytes(stored)]);
  section("snapshots", "Snapshots", stored.length === 0 ? [] : [tableCard(["created", "database size", "stored size"], stored)]);
  section("events", "Events since startup", events.length === 0 ? [] : [
    tableCard(["event", "count", "last"], events.map(({ description, times, last }) => [description, String(times), ago(last)])),
  ]);
  section("excluded", "Not replicated", report.excluded.length === 0 ? [] : [
    element("div", [list(report.excluded.map(({ name, reason }) => [name, reason]))], "card"),
  ]);
}
async function poll() {
  let failure = "not responding";
  try {
    const response = await fetch("state");
    const text = await response.text();
    failure = "request failed";
    if (!response.ok) throw new Error(response.status + " " + text);
    failure = "page error";
    render(JSON.parse(text));
  } catch (error) {
    console.error(error);
    find("state").textContent = failure;
    find("state").className = "state bad";
    find("database").textContent = error.message;
  }
  setTimeout(poll, POLL_INTERVAL_MS);
}
poll();
`;

export const DASHBOARD_HTML = `<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>Marmot</title>
<style>${STYLE}</style>
<header><h1>Marmot</h1><span id="state" class="state warn" role="status">loading</span><span id="database" class="soft"></span></header>
<main>
<section id="problems"></section>
<section id="risks"></section>
<section id="nodes"></section>
<section id="lease"></section>
<section id="proxy"></section>
<section id="rows"></section>
<section id="conflicts"></section>
<section id="warnings"></section>
<div class="cards">
<section id="snapshots"></section>
<section id="events"></section>
<section id="excluded"></section>
</div>
</main>
<script>${HELPERS_SCRIPT}${CARDS_SCRIPT}${MAIN_SCRIPT}</script>
</html>
`;
