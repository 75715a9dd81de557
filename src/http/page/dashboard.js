/** Runs in the browser: polls /state and renders it. All data is inserted as text, never as markup. */
/** @import { Concern, Conflict, Report, ResponseTime, ShownNode, Site, State, Verdict, Verdicts } from "./state.ts" */
/** @typedef {string | (Node | string)[]} Content */
/** @typedef {[name: string, value: string, className?: string]} Pair */
/** @typedef {{ time: number, received: number, sent: number, pending: number, requests: number }} Sample */

/** The token moves from the address bar to the tab's storage. It stays encoded, because a `+` has two readings. */
const TOKEN_PARAMETER = /[?&](token=[^&]*)/.exec(location.search)?.[1] ?? sessionStorage.getItem("token") ?? "";
const DATABASE = new URLSearchParams(location.search).get("database");
const POLL_INTERVAL_MS = 2_000;
/** Without a response for this long, the answers become unknown. A node waits up to 5 s for a locked database. */
const MAX_STATE_AGE_MS = 10_000;
const REQUEST_TIMEOUT_MS = 30_000;
const HISTORY_MS = 300_000;
const COPY_NOTICE_MS = 1_500;
const MAX_TABLES = 8;
const SVG = "http://www.w3.org/2000/svg";

/** @type {Record<ShownNode["health"], [text: string, className: string]>} */
const HEALTH = {
  silent: ["not responding", "bad"],
  offline: ["offline", "soft"],
  stopped: ["stopped", "warning"],
  lagging: ["lagging", "warning"],
  ok: ["running", "good"],
};
/** @type {[text: string, className: string]} */
const NO_CONTACT = ["no contact", "bad"];
/** @type {Record<"starting" | "up" | "down" | "hung" | "standby", [text: string, className: string]>} */
const APPLICATION_STATES = {
  starting: ["starting", "unknown"],
  up: ["answering", "good"],
  down: ["not accepting connections", "bad"],
  hung: ["not answering", "bad"],
  standby: ["standby", "soft"],
};
/** @type {Verdict} */
const UNKNOWN = { level: "unknown", answer: "Unknown", reason: "This page has no current information." };
const LEVEL_NAMES = { bad: "urgent", unknown: "unknown", warning: "warning" };

/** Oldest first. @type {Sample[]} */
const samples = [];
/** The nodes, or their last list during a broker outage. @type {readonly ShownNode[]} */
let knownNodes = [];
/** The node's clock. */
let nodeTime = 0;

// Formatting

/** @param {number} number */
const formatNumber = (number) => number.toLocaleString("en", { maximumFractionDigits: number < 10 ? 1 : 0 });
/** @param {number} number @param {string} noun */
const formatCount = (number, noun) => `${formatNumber(number)} ${noun}${number === 1 ? "" : "s"}`;
/** @param {string} time */
const formatAge = (time) => `${formatDuration(Math.max(0, nodeTime - Date.parse(time)) / 1000)} ago`;
/** @param {readonly number[]} numbers */
const sum = (numbers) => numbers.reduce((total, number) => total + number, 0);
/** @param {string} id */
const nameNode = (id) => knownNodes.find((node) => node.id === id || node.mainNode === id)?.label ?? id.slice(0, 8);
/** A search index replicates through an internal table. @param {string} name */
const nameTable = (name) => name.replace(/^__marmot__(.*)_mirror_[0-9a-f]{8}$/s, "$1");
/** @param {string | null} database @param {string} token the parameter with its name, or "" */
const formatQuery = (database, token) =>
  [database && `database=${encodeURIComponent(database)}`, token].filter(Boolean).join("&").replace(/^./, "?$&");
/** @param {ResponseTime | undefined} time */
const formatResponseTime = (time) =>
  time === undefined
    ? "none yet"
    : `median ${formatNumber(time.medianMs)} ms, 95% within ${formatNumber(time.p95Ms)} ms`;

/** @param {number} seconds */
function formatDuration(seconds) {
  if (seconds < 120) return `${Math.round(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  return seconds < 172800 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86400)} days`;
}

/** @param {number} bytes */
function formatBytes(bytes) {
  const power = Math.min(4, Math.floor(Math.log(Math.max(1, bytes)) / Math.log(1000)));
  return `${Number((bytes / 1000 ** power).toPrecision(3))} ${["B", "KB", "MB", "GB", "TB"][power]}`;
}

// Elements

/** @param {string} tag @param {Content} content @param {string} [className] */
function element(tag, content, className) {
  const created = document.createElement(tag);
  created.append(...typeof content === "string" ? [content] : content);
  if (className) created.className = className;
  return created;
}

/** Identifies an element among its siblings, so that `patch` keeps it. @param {string} key @param {HTMLElement} keyed */
function withKey(key, keyed) {
  keyed.dataset.key = key;
  return keyed;
}

/** @param {string} key @param {string} title @param {HTMLElement[]} parts */
function section(key, title, parts) {
  return parts.length === 0 ? [] : [withKey(key, element("section", [element("h2", title), ...parts]))];
}

/** @param {string} title @param {string} summary @param {string} [className] */
function heading(title, summary, className = "soft") {
  return element("h3", [element("span", title), element("span", summary, className)]);
}

/** @param {Pair[]} pairs */
function list(pairs) {
  return element("dl", pairs.flatMap(([name, value, kind]) => [element("dt", name), element("dd", value, kind)]));
}

/**
 * @param {[title: string, className?: string][]} columns
 * @param {{ key: string, cells: (string | [content: Content, className?: string])[] }[]} rows
 */
function table(columns, rows) {
  const head = element("tr", columns.map(([title, className]) => element("th", title, className)));
  const body = rows.map(({ key, cells }) => {
    const parts = cells.map((cell, index) => {
      const [content, className = ""] = typeof cell === "string" ? [cell] : cell;
      return element("td", content, `${columns[index]?.[1] ?? ""} ${className}`.trim());
    });
    return withKey(key, element("tr", parts));
  });
  return element("table", [element("thead", [head]), element("tbody", body)]);
}

/** @param {string} text */
function command(text) {
  const words = text.split(/( )/).map((word) => word === " " ? word : element("span", word));
  const button = element("button", "Copy");
  button.ariaLabel = `Copy ${text}`;
  return element("div", [element("code", words), button], "command");
}

/** @param {Pick<Verdict, "command" | "commandNode">} suggestion */
function suggestedCommand({ command: text, commandNode }) {
  if (text === undefined) return [];
  return [...commandNode === undefined ? [] : [element("p", `Run on ${commandNode}:`, "soft")], command(text)];
}

/** Shows the parts in backticks as code. @param {string} text */
function markCommands(text) {
  return text.split("`").map((part, index) => index % 2 === 0 ? part : element("code", part));
}

// Updating the page without losing the selection, the focus or a scroll position

/** @param {Node} node */
const identify = (node) => `${node.nodeName} ${node instanceof HTMLElement ? node.dataset.key ?? "" : ""}`;

/** Makes the children of `parent` equal to `wanted`, keeping those that match. @param {Node} parent @param {Node[]} wanted */
function patch(parent, wanted) {
  const unused = Map.groupBy(parent.childNodes, identify);
  const children = wanted.map((node) => {
    const kept = unused.get(identify(node))?.shift();
    if (kept !== undefined) patchNode(kept, node);
    return kept ?? node;
  });
  for (const node of [...unused.values()].flat()) node.remove();
  children.forEach((node, index) => {
    if (parent.childNodes[index] !== node) parent.insertBefore(node, parent.childNodes[index] ?? null);
  });
}

/** @param {Node} kept @param {Node} wanted */
function patchNode(kept, wanted) {
  if (kept.nodeValue !== wanted.nodeValue) kept.nodeValue = wanted.nodeValue;
  if (!(kept instanceof Element && wanted instanceof Element)) return;
  for (const name of kept.getAttributeNames()) if (!wanted.hasAttribute(name)) kept.removeAttribute(name);
  for (const { name, value } of wanted.attributes) {
    if (kept.getAttribute(name) !== value) kept.setAttribute(name, value);
  }
  // A button shows the result of copying.
  if (!(kept instanceof HTMLButtonElement)) patch(kept, [...wanted.childNodes]);
}

/**
 * Returns a function that finds a position again after its text has changed or moved.
 * @param {Node | null} node @param {number} offset @returns {() => [Node, number] | undefined}
 */
function rememberPosition(node, offset) {
  const size = () => node instanceof Text ? node.length : node?.childNodes.length ?? 0;
  const isAtEnd = offset > 0 && offset === size();
  return () => node?.isConnected ? [node, isAtEnd ? size() : Math.min(offset, size())] : undefined;
}

/** @param {string} selector @param {HTMLElement[]} content */
function show(selector, content) {
  const [parent, selection] = [document.querySelector(selector), getSelection()];
  if (parent === null || selection === null) throw new Error(`Cannot render ${selector}.`);
  const findAnchor = rememberPosition(selection.anchorNode, selection.anchorOffset);
  const findFocus = rememberPosition(selection.focusNode, selection.focusOffset);
  patch(parent, content);
  const [anchor, focus] = [findAnchor(), findFocus()];
  if (anchor === undefined || focus === undefined) return;
  const actual = [selection.anchorNode, selection.anchorOffset, selection.focusNode, selection.focusOffset];
  if ([...anchor, ...focus].some((part, index) => part !== actual[index])) {
    selection.setBaseAndExtent(...anchor, ...focus);
  }
}

/** @param {HTMLButtonElement} button */
async function copyCommand(button) {
  const code = button.previousElementSibling;
  if (code === null) return;
  // Browsers offer the clipboard API only on HTTPS and localhost, and can deny it. Copying a selection needs neither.
  let isCopied = await navigator.clipboard?.writeText(code.textContent).then(() => true, () => false);
  if (!isCopied) {
    getSelection()?.selectAllChildren(code);
    const supplyText = (/** @type {ClipboardEvent} */ event) => {
      event.clipboardData?.setData("text/plain", code.textContent);
      event.preventDefault();
    };
    document.addEventListener("copy", supplyText);
    isCopied = document.execCommand("copy");
    document.removeEventListener("copy", supplyText);
  }
  button.textContent = isCopied ? "Copied" : "Press Ctrl+C";
  setTimeout(() => button.textContent = "Copy", COPY_NOTICE_MS);
}

// The three answers and what to do

/** @param {string} state @param {string} level @param {string} detail @param {Verdicts} verdicts */
function showSummary(state, level, detail, { data, machine, action }) {
  const badge = element("span", state, `badge ${level}`);
  badge.role = "status";
  const own = knownNodes.find(({ id }) => id === lastContact?.state.report?.node);
  document.title = `${own?.label ?? location.host}: ${state} · Marmot`;
  show("header", [element("h1", "Marmot"), badge, element("span", detail, "soft")]);
  show("#verdicts", [
    verdictCard("Is my data safe?", data),
    verdictCard("Can I lose a machine?", machine),
    verdictCard("What should I do now?", action),
  ]);
}

/** @param {string} question @param {Verdict} verdict */
function verdictCard(question, { level, answer, reason, ...suggestion }) {
  const parts = [element("h2", question), element("p", answer, "answer"), element("p", reason)];
  return element("div", [...parts, ...suggestedCommand(suggestion)], `card verdict ${level}`);
}

/** @param {Concern} concern */
function concernCard({ id, level, title, items = [], sql = [], advice, ...suggestion }) {
  const parts = [
    heading(title, LEVEL_NAMES[level], level),
    ...items.length === 0 ? [] : [element("ul", items.map((item) => element("li", item)))],
    ...sql.map(command),
    element("p", markCommands(advice)),
    ...suggestedCommand(suggestion),
  ];
  return withKey(id, element("div", parts, `card concern ${level}`));
}

// Application, uploads, brokers, backup, lease and checks

/** @param {State} state */
const isBrokerDown = ({ concerns }) => concerns.some(({ id }) => id === "broker");

/**
 * @param {string} title @param {[summary: string, className?: string]} summary @param {Pair[]} pairs
 * @param {string} [note]
 */
function factCard(title, [summary, className], pairs, note) {
  const notes = note === undefined ? [] : [element("p", note, "soft")];
  return withKey(title, element("div", [heading(title, summary, className), list(pairs), ...notes], "card"));
}

/** @param {NonNullable<Site["proxy"]>} proxy */
function countServed({ requests }) {
  return requests.read + requests.confirmed + requests.unleased;
}

/** @param {Site} site */
function applicationCard({ proxy }) {
  if (proxy === undefined) return [];
  const { application = "starting", notReady, failing, requests } = proxy;
  const isFailing = application === "up" && failing !== undefined;
  const served = formatNumber(countServed(proxy));
  return [factCard("Application", isFailing ? ["requests fail", "bad"] : APPLICATION_STATES[application], [
    ["reads", formatResponseTime(proxy.readTime)],
    ["writes", formatResponseTime(proxy.writeTime)],
    ["requests", `${served} served, ${formatNumber(requests.rejected + requests.unknown)} failed`],
  ], notReady ?? failing)];
}

/** @param {Site} site */
function uploadsCard({ uploads }) {
  if (uploads === undefined) return [];
  const { ready, behind, outgoing, incoming, sent, received } = uploads;
  /** @type {[string, string]} */
  const progress = behind ? ["catching up", "warning"] : ["up to date", "good"];
  return [factCard("Uploads", ready ? progress : ["not replicating", "bad"], [
    ["left to send", formatCount(outgoing, "file")],
    ["left to receive", formatCount(incoming, "file")],
    ["changes", `${formatNumber(sent)} sent, ${formatNumber(received)} received`],
  ])];
}

/** @param {State} state */
function quorumCard(state) {
  const [{ quorum }, isDown] = [state, isBrokerDown(state)];
  if (quorum === null || isDown) {
    return factCard("Brokers", isDown ? ["unavailable", "bad"] : ["unknown"], [["quorum", "not confirmed"]]);
  }
  const { brokers, current, needed } = quorum;
  const level = current === brokers.length ? "good" : current > needed ? "warning" : "bad";
  const rows = brokers.map(({ server, state, isLeader }) => {
    const name = knownNodes.find((node) => node.server === server)?.label ?? server;
    /** @type {Record<typeof state, Pair>} */
    const pairs = {
      current: [name, isLeader ? "complete, leader" : "complete"],
      behind: [name, "catching up", "warning"],
      away: [name, "unreachable", "bad"],
    };
    return pairs[state];
  });
  const summary = `${current} of ${brokers.length} complete`;
  return factCard("Brokers", [summary, level], [...rows.sort(), ["quorum", String(needed)]]);
}

/** @param {State} state */
function backupCard(state) {
  if (state.backup === null) return factCard("Backup", ["unknown"], [["last snapshot", "unknown"]]);
  const { snapshot, tested } = state.backup;
  const level = state.concerns.find(({ id }) => id.includes("backup"))?.level ??
    (isBrokerDown(state) ? "warning" : "good");
  const summary = { good: "working", unknown: "unknown", warning: snapshot ? "paused" : "none", bad: "failing" };
  const store = state.report?.backupStore?.address ?? snapshot?.store;
  const elsewhere = snapshot === null || snapshot.store === store ? "" : `, in ${snapshot.store}`;
  return factCard("Backup", [summary[level], level], [
    ["restorable up to", state.site?.restorableUntil ? formatAge(state.site.restorableUntil) : "nothing yet"],
    ["last snapshot", snapshot === null ? "never" : formatAge(snapshot.time) + elsewhere],
    ["restore test", tested === null ? "never" : formatAge(tested), snapshot && !tested ? "warning" : undefined],
  ], store);
}

/** @param {State} state @param {NonNullable<Site["lease"]>} lease */
function leaseCard(state, lease) {
  const { holder, use, queue, acquired, waitSeconds, rewinds, rewinding, writesOutside } = lease;
  const summary = rewinding ? "rewinding" : holder === null ? "free" : `held (${use})`;
  return factCard(
    "Write lease",
    isBrokerDown(state) ? ["unavailable", "bad"] : [summary, rewinding ? "warning" : "soft"],
    [
      ["holder", holder === null ? "none" : nameNode(holder)],
      ["waiting", queue.length > 3 ? formatCount(queue.length, "node") : queue.map(nameNode).join(", ") || "none"],
      ["average wait", acquired === 0 ? "none" : `${formatNumber(1000 * waitSeconds / acquired)} ms`],
      ["writes without it", formatNumber(writesOutside), writesOutside > 0 ? "warning" : undefined],
      ["rewinds", formatNumber(rewinds)],
    ],
  );
}

/** @param {Report} report */
function checksCard({ doctor, conflicts, verified }) {
  /** @type {Pair[]} */
  const pairs = [
    ["conflicts", `${formatNumber(conflicts?.unresolved ?? 0)} unresolved`],
    ["rows compared", verified === undefined ? "not yet" : formatAge(verified.finished)],
  ];
  if (doctor === undefined) return factCard("Doctor", ["unknown"], pairs);
  const { errors, warnings } = doctor;
  const level = errors > 0 ? "bad" : warnings > 0 ? "warning" : "good";
  const summary = errors + warnings === 0 ? "no findings" : formatCount(errors + warnings, "finding");
  return factCard("Doctor", [summary, level], [["errors", String(errors)], ["warnings", String(warnings)], ...pairs]);
}

// Nodes

/** @param {State} state @param {Report} report @param {boolean} isResponding */
function nodeSection(state, { node: ownId, lease }, isResponding) {
  if (knownNodes.length === 0) return [];
  const { nodesCurrent, quorum } = state;
  const isCurrent = isResponding && nodesCurrent && !isBrokerDown(state);
  /** @type {Parameters<typeof table>[1]} */
  const rows = knownNodes.map((node) => {
    const { id, name, label, health, server, backup, behind, pending, faults = [], lastContact, version } = node;
    const roles = [
      ...node.role === undefined ? [] : [node.role],
      ...quorum?.brokers.some((broker) => broker.server === server) ? ["broker"] : [],
      ...backup === undefined ? [] : ["backup"],
      ...lease?.holder === id ? ["lease"] : [],
    ];
    const title = element("span", label);
    title.title = `${name} (${id.slice(0, 8)})`;
    const wasRunning = health === "ok" || health === "lagging";
    const isRunning = wasRunning && (isCurrent || (id === ownId && isResponding));
    const [status, level] = wasRunning && !isRunning ? NO_CONTACT : node.faulty ? ["faulty", "bad"] : HEALTH[health];
    const seen = element("span", !isRunning && lastContact ? `, last contact ${formatAge(lastContact)}` : "", "soft");
    const causes = faults.map(({ severity, cause }) => element("p", cause, severity === "error" ? "bad" : "warning"));
    const lag = behind.messages === 0 ? "none" : behind.seconds === 0 ? "< 1 s" : formatDuration(behind.seconds);
    return {
      key: id,
      cells: [
        [[title, element("span", id === ownId ? " (this node)" : "", "soft")]],
        [[element("span", status, level), seen, ...causes], "text"],
        roles.join(", "),
        [lag, health === "lagging" ? "warning" : undefined],
        isRunning ? formatNumber(pending) : ["unknown", "soft"],
        version,
      ],
    };
  });
  /** @type {Parameters<typeof table>[0]} */
  const columns = [["Node", "text"], ["State"], ["Roles", "optional"], ["Lag", "number"], ["Pending", "number"]];
  const title = isCurrent ? "Nodes" : "Nodes, as last known";
  const content = table([...columns, ["Version", "number optional"]], rows);
  return section("nodes", title, [element("div", [content], isCurrent ? "card scroll" : "card scroll stale")]);
}

// Charts

/** @param {Report} report */
function recordSample({ rows = [], pending, proxy }) {
  const time = performance.now();
  samples.push({
    time,
    received: sum(rows.map((row) => row.in)),
    sent: sum(rows.map((row) => row.out)),
    pending: sum(pending.map(({ entries }) => entries)),
    requests: proxy === undefined ? 0 : countServed(proxy),
  });
  while (time - (samples[0]?.time ?? time) > HISTORY_MS) samples.shift();
}

/** @param {string} path @param {string} className */
function drawPath(path, className) {
  const drawn = document.createElementNS(SVG, "path");
  drawn.setAttribute("d", path);
  drawn.setAttribute("class", className);
  return drawn;
}

/** @param {string} title @param {Exclude<keyof Sample, "time">} field a total, which is shown as a rate, or "pending" */
function chartCard(title, field) {
  const points = samples.slice(1).map((sample, index) => {
    const previous = /** @type {Sample} */ (samples[index]);
    const elapsedMs = sample.time - previous.time;
    // Totals start again at zero when the node restarts.
    const rate = Math.max(0, sample[field] - previous[field]) * 1000 / elapsedMs;
    return {
      time: sample.time,
      value: field === "pending" ? sample.pending : rate,
      isAfterGap: elapsedMs > MAX_STATE_AGE_MS,
    };
  });
  const peak = Math.max(10, ...points.map(({ value }) => value));
  const magnitude = 10 ** Math.floor(Math.log10(peak));
  const top = magnitude * ([1, 2, 4, 6].find((step) => step * magnitude >= peak) ?? 10);
  const last = points.at(-1);
  const spanMs = Math.max(POLL_INTERVAL_MS, (last?.time ?? 0) - (points[0]?.time ?? 0));
  const line = points.map(({ time, value, isAfterGap }, index) =>
    `${index === 0 || isAfterGap ? "M" : "L"}${1 - ((last?.time ?? 0) - time) / spanMs} ${1 - value / top}`
  );
  const chart = document.createElementNS(SVG, "svg");
  chart.setAttribute("viewBox", "0 0 1 1");
  chart.setAttribute("preserveAspectRatio", "none");
  chart.append(drawPath("M0 0H1M0 .5H1M0 1H1", "grid"), drawPath(line.join(""), "series"));
  const scale = [top, top / 2, 0].map((value) => element("span", value.toLocaleString("en", { notation: "compact" })));
  const times = [element("span", `${formatDuration(spanMs / 1000)} ago`), element("span", "now")];
  const plot = element("div", [element("div", scale, "values"), chart, element("div", times, "times")], "plot");
  return element("div", [heading(title, last === undefined ? "" : formatNumber(last.value), ""), plot], "card");
}

// Conflicts and details

/** @param {Conflict} conflict */
function conflictCard(conflict) {
  const { id, time, title, description, notes, differences, movedIds, winner, loser, hasChanged } = conflict;
  const columns = movedIds
    ? ["Old ID", "New ID"]
    : ["", `Winner (${nameNode(winner.node)})`, `Loser (${nameNode(loser.node)})`];
  const rows = (movedIds ?? differences).map((cells) => ({ key: `${cells[0]}`, cells }));
  const parts = [
    heading(title, formatAge(time)),
    element("p", `${description.charAt(0).toUpperCase()}${description.slice(1)}.`, "soft"),
    ...notes.map((note) => element("p", markCommands(note), "soft")),
    table(columns.map((column) => [column, "text"]), rows),
    ...hasChanged ? [element("p", "The row has changed since this conflict.", "warning")] : [],
    ...loser.row === null ? [] : [element("p", describeRestore(conflict)), command(conflict.restoreCommand)],
    element("p", movedIds ? "Once no old ID is in use:" : `To keep the ${hasChanged ? "current row" : "winner"}:`),
    command(conflict.dismissCommand),
  ];
  return withKey(id, element("div", parts, "card conflict"));
}

/** @param {Conflict} conflict */
function describeRestore({ unique = [] }) {
  return unique.length === 0
    ? "To restore the losing row:"
    : `To restore the losing row, first change the winner's ${unique.join(" or ")}, or delete that row. Then run:`;
}

/**
 * @param {[string, ...string[]]} titles
 * @param {[string, ...string[]][]} rows the first cell identifies a row, and the others are figures
 */
function figureCard([first, ...others], rows) {
  if (rows.length === 0) return [];
  /** @type {Parameters<typeof table>[0]} */
  const columns = others.map((title) => [title, "number"]);
  const content = table([[first, "text"], ...columns], rows.map((cells) => ({ key: cells[0], cells })));
  return [withKey(first, element("div", [content], "card scroll"))];
}

/** @param {State} state @param {Report} report */
function detailCards({ snapshots, events }, { rows = [], proxy, excluded }) {
  const busiest = rows.toSorted((a, b) => b.in + b.out - a.in - a.out).slice(0, MAX_TABLES);
  const requests = Object.entries(proxy?.requests ?? {});
  if (proxy?.forwarded !== undefined) {
    requests.push(["forwarded to other nodes", proxy.forwarded.sent], [
      "run for other nodes",
      proxy.forwarded.received,
    ]);
  }
  const unreplicated = [heading("Not replicated", ""), list(excluded.map(({ name, reason }) => [name, reason]))];
  return [
    ...figureCard(
      ["Rows since startup", "Received", "Sent"],
      busiest.map((row) => [nameTable(row.table), formatNumber(row.in), formatNumber(row.out)]),
    ),
    ...figureCard(["Proxy requests", "Total"], requests.map(([outcome, total]) => [outcome, formatNumber(total)])),
    ...figureCard(
      ["Snapshots (UTC)", "Database", "Stored"],
      snapshots.map(({ time, bytes, stored }) => [time.slice(0, 19), formatBytes(bytes), formatBytes(stored)]),
    ),
    ...figureCard(
      ["Events since startup", "Count", "Last"],
      events.map(({ description, times, last }) => [description, formatNumber(times), formatAge(last)]),
    ),
    ...excluded.length === 0 ? [] : [withKey("excluded", element("div", unreplicated, "card"))],
  ];
}

/** Links to the page of each of the site's databases. @param {State} state */
function databaseLinks({ databases = [] }) {
  const links = databases.map(({ name, label, ready }, index) => {
    const link = element("a", ready ? label : `${label}: not replicating`, `badge ${ready ? "good" : "bad"}`);
    link.setAttribute("href", formatQuery(name, TOKEN_PARAMETER));
    if (DATABASE === null ? index === 0 : name === DATABASE) {
      link.setAttribute("aria-current", "page");
    }
    return withKey(name, link);
  });
  return links.length === 0 ? [] : [element("nav", links)];
}

// Polling

/** @param {State} state */
function render(state) {
  const { report, verdicts } = state;
  nodeTime = Date.parse(state.time);
  // A node that has restarted during an outage knows no others.
  knownNodes = [state.nodes, state.knownNodes].find((nodes) => nodes?.length) ?? knownNodes;
  document.querySelector("main")?.classList.toggle("stale", report === null);
  if (report === null) return showSummary("starting", "unknown", "", verdicts);
  recordSample(report);
  showMain(state, report, true);
  lastContact = { state, time: Date.now() };
  const space = state.freeBytes === undefined ? "" : `, ${formatBytes(state.freeBytes)} of disk space free`;
  const totals = state.totals === undefined || isBrokerDown(state) ? "" : `${state.totals} · `;
  // A node stays connected to its own broker when the brokers lose their quorum.
  const ready = state.ready && !isBrokerDown(state);
  showSummary(ready ? "replicating" : "not replicating", ready ? "good" : "bad", totals + report.db + space, verdicts);
}

/** @param {State} state @param {Report} report @param {boolean} isResponding false if the state is an earlier one */
function showMain(state, report, isResponding) {
  const { concerns, conflicts, site = {} } = state;
  const charts = [
    chartCard("Rows received/s", "received"),
    chartCard("Rows sent/s", "sent"),
    chartCard("Pending changes", "pending"),
    ...report.proxy === undefined ? [] : [chartCard("Requests served/s", "requests")],
  ];
  const siteCards = [...applicationCard(site), ...uploadsCard(site)];
  const facts = [
    quorumCard(state),
    backupCard(state),
    ...site.lease ? [leaseCard(state, site.lease)] : [],
    checksCard(report),
  ];
  const unresolved = report.conflicts?.unresolved ?? 0;
  const shown = unresolved > conflicts.length ? `: the newest ${conflicts.length} of ${formatNumber(unresolved)}` : "";
  /** @param {HTMLElement[]} cards */
  const grid = (cards) => cards.length === 0 ? [] : [element("div", cards, "cards wide")];
  show("main", [
    ...nodeSection(state, report, isResponding),
    ...siteCards.length === 0 ? [] : [withKey("site", element("section", siteCards, "cards facts"))],
    withKey("facts", element("section", facts, "cards facts")),
    ...section("concerns", "To do", concerns.map(concernCard)),
    ...section("databases", "Replicated data", databaseLinks(state)),
    ...section("charts", "Traffic on this node", [element("div", charts, "cards")]),
    ...section("conflicts", `Unresolved conflicts${shown}`, grid(conflicts.map(conflictCard))),
    ...section("details", "Details", grid(detailCards(state, report))),
  ]);
}

/** The last state that was shown, and the browser's time then. @type {{ state: State, time: number } | undefined} */
let lastContact;
/** Shows a failure unless a response arrives in time. */
let expiry = 0;

/** Withdraws the answers, and fades the rest of the page, whose ages keep growing. @param {string} failure @param {string} [cause] */
function showFailure(failure, cause) {
  const details = cause === undefined ? [] : [cause];
  if (lastContact !== undefined) {
    const { state, time } = lastContact;
    nodeTime = Date.parse(state.time) + Date.now() - time;
    details.unshift(`last contact ${formatAge(state.time)}`);
    if (state.report !== null) showMain(state, state.report, false);
  }
  const reason = "Check Marmot on its machine, or open another node's dashboard.";
  const action = { ...UNKNOWN, answer: "Check this node", reason, command: lastContact?.state.statusCommand };
  showSummary(failure, "bad", details.join(" · "), { data: UNKNOWN, machine: UNKNOWN, action });
  document.querySelector("main")?.classList.add("stale");
  clearTimeout(expiry);
  expiry = setTimeout(() => showFailure(failure, cause), POLL_INTERVAL_MS);
}

function restartExpiry() {
  clearTimeout(expiry);
  expiry = setTimeout(() => showFailure("not responding"), MAX_STATE_AGE_MS);
}

async function poll() {
  let failure = "not responding";
  try {
    const response = await fetch(`state${formatQuery(DATABASE, TOKEN_PARAMETER)}`, {
      signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS),
    });
    const text = await response.text();
    failure = "request failed";
    if (!response.ok) throw new Error(`${response.status} ${text}`);
    failure = "page error";
    render(JSON.parse(text));
    restartExpiry();
  } catch (error) {
    console.error(error);
    // Browsers give no cause for a failed connection.
    showFailure(
      failure,
      failure === "not responding" ? undefined : error instanceof Error ? error.message : `${error}`,
    );
  }
  setTimeout(poll, POLL_INTERVAL_MS);
}

sessionStorage.setItem("token", TOKEN_PARAMETER);
history.replaceState(null, "", location.pathname + formatQuery(DATABASE, ""));
document.addEventListener("click", ({ target }) => {
  if (target instanceof HTMLButtonElement) copyCommand(target);
});
showSummary("loading", "unknown", "", { data: UNKNOWN, machine: UNKNOWN, action: { ...UNKNOWN, answer: "Wait" } });
restartExpiry();
poll();
