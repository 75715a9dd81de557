/** Answers the dashboard's three questions. An answer is positive only if everything that it rests on is known. */
import type { StreamReplica } from "../core/change_stream_interface.ts";
import type { ListedNode } from "../cluster/node_directory.ts";
import { listShortNames, splitNodeName } from "../core/node_names.ts";
import { describeState, isFaulty } from "../cluster/node_summary.ts";
import { formatCount } from "../core/format.ts";
import { type Facts, listConcerns, MAX_NORMAL_LAG_SECONDS } from "./dashboard_concerns.ts";
import type { Concern, Level, Quorum, ShownNode, Verdict, Verdicts } from "./page/state.ts";

const WORST_FIRST: readonly Level[] = ["bad", "unknown", "warning"];
const DATA_ANSWERS = { bad: "At risk", unknown: "Unknown", warning: "Not entirely" } as const;
const STARTING: Verdict = { level: "unknown", answer: "Unknown", reason: "This node is starting." };

interface OtherDatabase {
  readonly name: string;
  readonly facts: Facts;
}

/** @param facts undefined while the node is starting */
export function decideVerdicts(
  facts: Facts | undefined,
  others: readonly OtherDatabase[] = [],
): { verdicts: Verdicts; concerns: Concern[] } {
  if (facts === undefined) {
    const action = { ...STARTING, answer: "Wait", reason: "If the node does not start, read Marmot's log." };
    return { verdicts: { data: STARTING, machine: STARTING, action }, concerns: [] };
  }
  const concerns = listSiteConcerns(facts, others).sort((a, b) =>
    WORST_FIRST.indexOf(a.level) - WORST_FIRST.indexOf(b.level)
  );
  const about = (topic: "data" | "machine") => concerns.filter(({ affects }) => affects.includes(topic));
  const verdicts = {
    data: judgeData(about("data"), facts),
    machine: judgeMachine(about("machine"), facts),
    action: chooseAction(concerns),
  };
  return { verdicts, concerns };
}

/** A lost machine or broker affects every database, but is listed once. */
function listSiteConcerns(facts: Facts, others: readonly OtherDatabase[]): Concern[] {
  const own = listConcerns(facts);
  const isRepeated = ({ id, level, affects, items }: Concern) =>
    own.some((one) =>
      one.id === id && one.level === level && (affects.includes("machine") || `${one.items}` === `${items}`)
    );
  // Each database polls the nodes at its own time, so another one can still list a node that was just forgotten.
  const members = new Set(facts.nodes.map(({ id, mainNode = id }) => mainNode));
  const isMember = ({ mainNode }: ShownNode) => mainNode === undefined || members.size === 0 || members.has(mainNode);
  const added = others.flatMap(({ name, facts }) =>
    listConcerns({ ...facts, nodes: facts.nodes.filter(isMember) }).filter((concern) => !isRepeated(concern))
      .map((concern) => ({ ...concern, id: `${name}/${concern.id}`, title: `${name}: ${concern.title}` }))
  );
  return [...own, ...added];
}

function judgeData(concerns: readonly Concern[], { nodes }: Facts): Verdict {
  const [worst] = concerns;
  if (worst !== undefined) {
    return { level: worst.level, answer: DATA_ANSWERS[worst.level], reason: summarize(concerns) };
  }
  // The backup lags, and its store may be on the same disk. The topology's concern has the remedy.
  const [host, ...otherHosts] = new Set(nodes.map(({ name }) => splitNodeName(name).host));
  if (otherHosts.length === 0) {
    const reason =
      `No node runs outside the machine ${host}. If it is lost, you need a backup that is stored elsewhere.`;
    return { level: "warning", answer: DATA_ANSWERS.warning, reason };
  }
  const copies = formatCount(nodes.filter(({ health }) => health === "ok").length, "node");
  const caveat = nodes.some(({ health }) => health === "offline") ? " Offline devices may have unsent changes." : "";
  return { level: "good", answer: "Yes", reason: `It is current on ${copies} and is backed up.${caveat}` };
}

function judgeMachine(concerns: readonly Concern[], { quorum }: Facts): Verdict {
  const [worst] = concerns;
  if (worst !== undefined) {
    return { level: worst.level, answer: worst.level === "unknown" ? "Unknown" : "No", reason: summarize(concerns) };
  }
  // A missing quorum is a concern.
  const { current, needed, brokers } = quorum!;
  const reason = `${current} of ${brokers.length} brokers have a complete copy, and ${needed} are enough.`;
  return { level: "good", answer: "Yes", reason };
}

function chooseAction([first, ...others]: readonly Concern[]): Verdict {
  if (first === undefined) return { level: "good", answer: "Nothing", reason: "No problems or findings." };
  const rest = others.length === 0 ? "" : ` Then see ${formatCount(others.length, "more item")} below.`;
  const { level, action, title, command, commandNode } = first;
  return { level, answer: action, reason: `${title}.${rest}`, command, commandNode };
}

function summarize(concerns: readonly Concern[]): string {
  const more = concerns.length > 2 ? [`And ${concerns.length - 2} more below.`] : [];
  return [...concerns.slice(0, 2).map(({ title }) => `${title}.`), ...more].join(" ");
}

/** Returns the quorum of the stream that tolerates the fewest failures, or null if that of any stream is unknown. */
export function findWeakestQuorum(streams: readonly (readonly StreamReplica[])[]): Quorum | null {
  if (streams.length === 0 || streams.some((replicas) => !replicas.some(({ isLeader }) => isLeader))) return null;
  const quorums = streams.map((replicas): Quorum => ({
    needed: Math.floor(replicas.length / 2) + 1,
    current: replicas.filter(({ state }) => state === "current").length,
    brokers: replicas.toSorted((a, b) => a.server < b.server ? -1 : 1),
  }));
  return quorums.sort((a, b) => (a.current - a.needed) - (b.current - b.needed))[0]!;
}

/** Adds each node's health, and a short name: its host, with a file or directory name if other nodes share the host. */
export function describeNodes(nodes: readonly ListedNode[]): (ListedNode & ShownNode)[] {
  const forms = nodes.map(({ name }) => listShortNames(name));
  return nodes.map((node, index) => {
    const isUnique = (form: string) => forms.filter((other) => other.includes(form)).length === 1;
    const state = describeState(node);
    const health = state !== "running" ? state : node.behind.seconds > MAX_NORMAL_LAG_SECONDS ? "lagging" : "ok";
    return { ...node, label: forms[index]!.find(isUnique) ?? node.name, health, faulty: isFaulty(node) };
  });
}
