/** The page of --http. It asks /state again and again, and puts every text of a user in place as text. */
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

const TOOLS = `
const find = (id) => document.getElementById(id);
function element(tag, content, kind) {
  const made = document.createElement(tag);
  if (Array.isArray(content)) made.append(...content);
  else if (content !== undefined) made.textContent = content;
  if (kind !== undefined) made.className = kind;
  return made;
}
function list(pairs) {
  return element("dl", pairs.flatMap(([name, value, kind]) => [element("dt", name), element("dd", value, kind)]));
}
function lasts(seconds) {
  if (seconds < 120) return Math.round(seconds) + " s";
  if (seconds < 7200) return Math.round(seconds / 60) + " min";
  return seconds < 172800 ? Math.round(seconds / 3600) + " h" : Math.round(seconds / 86400) + " days";
}
/** for a shell */
const quoted = (word) => /^[\\w@%+=:,./-]+$/.test(word) ? word : "'" + word.replaceAll("'", "'\\\\''") + "'";
const secondsSince = (time) => Math.max(0, (Date.now() - Date.parse(time)) / 1000);
const ago = (time) => lasts(secondsSince(time)) + " ago";
const count = (number, one) => number.toLocaleString("en") + " " + one + (number === 1 ? "" : "s");
function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log(Math.max(1, bytes)) / Math.log(1000)));
  return Number((bytes / 1000 ** power).toPrecision(3)) + " " + ["B", "KB", "MB", "GB", "TB"][power];
}
function section(id, title, parts) {
  const all = parts.length === 0 ? [] : [element("h2", title), element("div", parts, "cards")];
  find(id).replaceChildren(...all);
}
`;

const CARDS = `
function problemCard({ subject, name, reason, code, since, stands }) {
  const where = { node: "This node", broker: "Broker", shard: "Stream " + name, table: "Table " + name }[subject];
  const card = element("div", [element("h3", [element("span", where), element("span", "for " + lasts(secondsSince(since)), "soft")])]);
  const rest = subject === "broker" ? ". What is written meanwhile is kept, and published when it is back." : "";
  const advice = code === "missing_table" || code === "schema_mismatch"
    ? ": run the migration here that another node has had"
    : "";
  card.append(element("p", reason + rest + advice));
  card.className = "card " + (stands ? "trouble" : "warning");
  return card;
}
function whyBehind({ state, stops, behind }) {
  if (state === "stopped") return "it was stopped";
  if (state === "silent") return "it does not answer: it has ended, or can't reach the broker";
  return stops.length > 0 ? stops.join("; ") : behind.messages > 0 ? "it is catching up" : undefined;
}
function nodeCard(node, own) {
  const at = node.name.indexOf(":");
  const path = node.name.slice(at + 1);
  const file = path.slice(path.lastIndexOf("/") + 1) + (node.id === own ? " (this one)" : "");
  const machine = at < 0 ? "" : node.name.slice(0, at) + ": ";
  const runs = node.state === "runs";
  const state = element("span", runs ? "runs" : node.state, "state " + (runs ? "good" : "bad"));
  const { messages, seconds } = node.behind;
  const why = whyBehind(node);
  return element("div", [
    element("h3", [element("span", machine + file), state]),
    list([
      ["behind", messages === 0 ? "no" : lasts(seconds) + ", " + count(messages, "message"), messages === 0 ? undefined : "warn"],
      ...why === undefined ? [] : [["why", why, node.stops.length > 0 ? "bad" : undefined]],
      ["unpublished", node.pending === 0 ? "nothing" : count(node.pending, "change"), node.pending === 0 ? undefined : "warn"],
      ...runs ? [] : [["last heard", ago(node.time)]],
      ["where", path, "soft"],
      ["version", node.version, "soft"],
    ]),
  ], "card");
}
const MEANING = {
  "insert/insert": "two nodes inserted a row with one id",
  "update/update": "two nodes changed the row",
  "update/delete": "one node changed the row, another one deleted it",
  "displaced": "another row has the same UNIQUE value",
};
function conflictCard({ id, table, kind, time, winner, loser }, database) {
  const columns = [...new Set([...Object.keys(winner.row ?? {}), ...Object.keys(loser.row ?? {})])];
  const shown = (row, column) => row === null ? "deleted" : column in row ? typeof row[column] === "string" ? row[column] : JSON.stringify(row[column]) : "";
  const rows = columns.map((column) => {
    const [stayed, lost] = [shown(winner.row, column), shown(loser.row, column)];
    return element("tr", [element("td", column, "soft name"), element("td", stayed), element("td", lost, stayed === lost ? undefined : "lost")]);
  });
  const head = element("tr", ["", "stayed", "lost"].map((title) => element("th", title)));
  return element("div", [
    element("h3", [element("span", table), element("span", ago(time), "soft")]),
    element("span", MEANING[kind] ?? kind, "soft"),
    element("table", [head, ...rows]),
    ...loser.row === null ? [] : [element("p", ["To write back what lost: ", element("code", "marmot conflicts " + quoted(database) + " --restore " + id)])],
  ], "card");
}
function tableCard(titles, rows) {
  const cell = (tag) => (text, place) => element(tag, text, place > 0 ? "number" : undefined);
  const all = [element("tr", titles.map(cell("th"))), ...rows.map((row) => element("tr", row.map(cell("td"))))];
  return element("div", [element("table", all)], "card");
}
`;

const LOOK = `
const LOOK_MS = 2000;
const KEPT = 90;
const NAMESPACE = "http://www.w3.org/2000/svg";
/** rows a second, the newest last */
const rates = [];
let last;
function takeRates({ rows }) {
  const sum = (way) => rows.reduce((all, row) => all + row[way], 0);
  const now = { time: performance.now(), in: sum("in"), out: sum("out") };
  if (last !== undefined) {
    const rate = (way) => Math.max(0, now[way] - last[way]) * 1000 / (now.time - last.time);
    rates.push({ in: rate("in"), out: rate("out") });
    if (rates.length > KEPT) rates.shift();
  }
  last = now;
}
function rateCard() {
  const most = Math.max(1, ...rates.flatMap((rate) => [rate.in, rate.out]));
  const chart = document.createElementNS(NAMESPACE, "svg");
  chart.setAttribute("viewBox", "0 0 " + (KEPT - 1) + " 100");
  chart.setAttribute("preserveAspectRatio", "none");
  for (const way of ["in", "out"]) {
    const line = document.createElementNS(NAMESPACE, "polyline");
    line.setAttribute("class", way);
    line.setAttribute("points", rates.map((rate, place) => KEPT - rates.length + place + "," + (98 - 96 * rate[way] / most)).join(" "));
    chart.append(line);
  }
  const now = rates.at(-1) ?? { in: 0, out: 0 };
  const told = (way, text) => element("span", text + " " + Math.round(now[way]).toLocaleString("en"), way);
  return element("div", [element("h3", [told("in", "from other nodes"), told("out", "to them")]), chart], "card");
}
function show({ report, nodes, conflicts, snapshots, ready }) {
  find("state").textContent = report === null ? "starts" : ready ? "replicates" : "needs you";
  find("state").className = "state " + (ready ? "good" : report === null ? "warn" : "bad");
  if (report === null) return;
  find("database").textContent = report.db;
  takeRates(report);
  section("problems", "In the way", report.problems.toSorted((a, b) => b.stands - a.stands).map(problemCard));
  section("nodes", "Nodes", nodes.map((node) => nodeCard(node, report.node)));
  const busy = report.rows.toSorted((a, b) => b.in + b.out - a.in - a.out).slice(0, 8);
  const rows = busy.map((row) => [row.table, row.in.toLocaleString("en"), row.out.toLocaleString("en")]);
  section("rows", "Rows per second", [rateCard(), ...rows.length === 0 ? [] : [tableCard(["since the start", "in", "out"], rows)]]);
  section("conflicts", "Conflicts", conflicts.map((conflict) => conflictCard(conflict, report.db)));
  const stored = snapshots.map(({ time, bytes, stored }) => [ago(time), size(bytes), size(stored)]);
  section("snapshots", "Snapshots", stored.length === 0 ? [] : [tableCard(["made", "database", "stored"], stored)]);
  section("events", "Since the start", report.events.length === 0 ? [] : [
    tableCard(["", "times", "last"], report.events.map(({ event, times, last }) => [event, String(times), ago(last)])),
  ]);
  section("excluded", "Not replicated", report.excluded.length === 0 ? [] : [
    element("div", [list(report.excluded.map(({ name, reason }) => [name, reason]))], "card"),
  ]);
}
async function look() {
  try {
    const answer = await fetch("state");
    if (!answer.ok) throw new Error(await answer.text());
    show(await answer.json());
  } catch (error) {
    find("state").textContent = "does not answer";
    find("state").className = "state bad";
  }
  setTimeout(look, LOOK_MS);
}
look();
`;

export const PAGE = `<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>Marmot</title>
<style>${STYLE}</style>
<header><h1>Marmot</h1><span id="state" class="state warn" role="status">asks</span><span id="database" class="soft"></span></header>
<main>
<section id="problems"></section>
<section id="nodes"></section>
<section id="rows"></section>
<section id="conflicts"></section>
<div class="cards">
<section id="snapshots"></section>
<section id="events"></section>
<section id="excluded"></section>
</div>
</main>
<script>${TOOLS}${CARDS}${LOOK}</script>
</html>
`;
