/**
 * Checks that every captured value is in a table, was replaced by a write that had seen it, or is in the conflict log or
 * a copy that `status` names. It observes the applications' transactions, and knows no rule of any merge.
 */
import { type Conflict, toRowRecord } from "../../../../src/sqlite/metadata/conflicts.ts";
import { listCopies } from "../../../../src/state/set_aside.ts";
import { decodeFrame } from "../../../../src/wire/frame_codec.ts";
import { decodeMessage } from "../../../../src/wire/message_codec.ts";
import type { SidecarCluster } from "./cluster.ts";
import type { Contents, Value, Values } from "./expected.ts";
import type { Sidecar } from "./node.ts";
import type { Report } from "./reported_limits.ts";
import { COUNTER, MISSING_PARENT, PARENT } from "./schema.ts";

/** A value in one column of one row. */
interface Fact {
  readonly table: string;
  readonly token: string;
  readonly column: string;
  readonly value: Value;
  /** The row's ID on the node that has read it. */
  readonly id?: Value | undefined;
}

interface LoggedRow {
  readonly table: string;
  /** By the columns' names at the time of the conflict. */
  readonly row: Readonly<Record<string, unknown>>;
}

/** The rows that a statement has changed, as it found them and as it left them. */
export type ChangedRows = { readonly table: string; readonly values: Values }[];

const CONFLICTS_SQL = "SELECT id, time, table_name, winner, loser FROM __marmot__conflicts WHERE table_name <> ''";

export class Ledger {
  /** The events that the nodes have logged in this round. */
  reports: Report[] = [];
  /** The values that the round began with or has captured, and who wrote them. */
  private readonly written = new Map<string, Fact & { readonly writer: string }>();
  /** Equal values cannot be told apart, so a value that is written again stays in this set. */
  private readonly replaced = new Set<string>();
  /** The conflicts of earlier rounds, which explain no loss of this one. */
  private earlierConflicts = new Set<string>();
  private readonly copies: { node: Sidecar; path: string; facts: ReadonlyMap<string, Fact> }[] = [];

  /** The sequence of each node's last message, by node ID. */
  private readonly lastMessages = new Map<unknown, number>();

  constructor(private readonly cluster: SidecarCluster) {
    const { stream } = cluster;
    stream.listen(() => this.lastMessages.set(decodeMessage(stream.tip!.data).origin, stream.end));
  }

  /** A node logs the conflicts of its change when it reads it back. Until then, the guarantee needs the message. */
  hasUnreadMessage(node: Sidecar): boolean {
    const [id] = node.column("SELECT value FROM __marmot__node WHERE name = 'id'");
    const [cursor = 0] = node.column("SELECT cursor FROM __marmot__cursors");
    return (this.lastMessages.get(id) ?? 0) > Number(cursor);
  }

  /** The guarantee does not cover a reused key, whose new row an update of the deleted one may overwrite. */
  hasDeleted(table: string, token: string): boolean {
    return this.replaced.has(nameFact({ table, token, column: "token", value: token }));
  }

  beginRound(contents: Contents): void {
    this.reports = [];
    this.written.clear();
    this.replaced.clear();
    this.earlierConflicts = new Set(this.readConflicts().keys());
    for (const [name, fact] of listFacts(contents)) {
      if (!this.isDefault(fact)) this.written.set(name, { ...fact, writer: "an earlier round" });
    }
  }

  /** Runs an application's statements, and notes the values that they write and replace. */
  observe(node: Sidecar, work: () => void): ChangedRows {
    const [former, formerSchema] = [node.readContents(), node.schema];
    work();
    const contents = node.readContents();
    const [before, after] = [listFacts(former), listFacts(contents)];
    const captured = new Set(contents.keys().filter((table) => node.isCaptured(table)));
    const changed = new Set<string>();
    for (const [name, { token }] of before) {
      if (after.has(name)) continue;
      this.replaced.add(name);
      changed.add(token);
    }
    for (const [name, fact] of after) {
      const { table, token, column } = fact;
      // A migration computes the values of its new columns, and may not meet every row.
      if (before.has(name) || !formerSchema[table]?.some(({ id }) => id === column)) continue;
      changed.add(token);
      const isInsert = !before.has(nameFact({ table, token, column: "token", value: token }));
      if (!captured.has(table) || (isInsert && this.isDefault(fact))) continue;
      this.written.set(name, { ...fact, writer: node.name });
    }
    return [...former, ...contents].flatMap(([table, rows]) =>
      rows.filter(({ token }) => changed.has(String(token))).map((values) => ({ table, values }))
    );
  }

  recordCopy(node: Sidecar, path: string): void {
    // A staged test runs migrations that are no releases, and has no ledger.
    if (node.version >= this.cluster.releases.length) return;
    this.copies.push({ node, path, facts: listFacts(node.readContents()) });
  }

  /** @param contents the rows on which all nodes agree */
  listSilentLosses(contents: Contents): string[] {
    const present = listFacts(contents);
    // A reference to a deleted row is still a reference, although it shows no token.
    const isSeen = (fact: Fact) =>
      [fact.value, MISSING_PARENT].map((value) => nameFact({ ...fact, value }))
        .some((name) => present.has(name) || this.replaced.has(name));
    const lost = [...this.written].filter(([, fact]) => fact.value !== MISSING_PARENT && !isSeen(fact));
    if (lost.length === 0) return [];
    const logged = [...this.readConflicts()].flatMap(([name, rows]) => this.earlierConflicts.has(name) ? [] : rows);
    const copies = this.copies.filter(({ node, path }) => listCopies(`${node.path}-marmot`).includes(path));
    return lost
      .filter(([name, fact]) => !copies.some(({ facts }) => facts.has(name)) && !this.isLogged(fact, logged))
      .map(([, { table, token, column, value, writer }]) =>
        `lost silently: ${column} = ${value} of ${table} ${token}, from ${writer}`
      );
  }

  private isLogged({ table, token, column, value, id }: Fact, logged: readonly LoggedRow[]): boolean {
    // A patch's loser may have only its key and the updated columns.
    const listRows = (table: string, token: Value) =>
      logged.filter((one) => one.table === table && (one.row.token ?? token) === token).map(({ row }) => row);
    // The log has a parent's ID, which may have changed since. The children of a parent that has lost follow the winner.
    if (column === PARENT) return listRows(table, token).length + listRows(PARENT, value).length > 0;
    const names = this.listDeclarations(table, column).map(({ name }) => name);
    // After a rebuild, another record can have the row's ID. The log then shows the value among that record's.
    const sameKey = logged.filter((one) => one.table === table && id !== undefined && one.row.id === id);
    return [...listRows(table, token), ...sameKey.map(({ row }) => row)].some((row) =>
      names.some((name) => row[name] === value)
    );
  }

  private isDefault({ table, column, value }: Fact): boolean {
    return this.listDeclarations(table, column)[0]!.initial === value;
  }

  private listDeclarations(table: string, column: string) {
    return this.cluster.releases.flatMap(({ schema }) => schema[table]?.find(({ id }) => id === column) ?? []);
  }

  /** Returns the rows of all nodes' conflicts, by a name that changes when another conflict replaces the entry. */
  private readConflicts(): Map<string, LoggedRow[]> {
    const entries = this.cluster.nodes.flatMap(({ app }) => app.prepare(CONFLICTS_SQL).all());
    return new Map(entries.map(({ id, time, table_name, winner, loser }) => {
      const rows = [winner, loser].map((side) => toRowRecord(decodeSide(side))).filter((row) => row !== null);
      return [
        JSON.stringify([id, time, rows], stringifyBigint),
        rows.map((row) => ({ table: String(table_name), row })),
      ];
    }));
  }
}

const stringifyBigint = (_key: string, value: unknown) => typeof value === "bigint" ? String(value) : value;

function decodeSide(side: unknown): Conflict["loser"] {
  return side instanceof Uint8Array ? decodeFrame(side)[0] : undefined;
}

function nameFact({ table, token, column, value }: Fact): string {
  return `${table} ${token} ${column} ${value}`;
}

/** IDs depend on the node, and a counter's amounts have an exact expectation. */
function listFacts(contents: Contents): Map<string, Fact> {
  const facts = new Map<string, Fact>();
  for (const [table, rows] of contents) {
    for (const values of rows) {
      for (const [column, value] of Object.entries(values)) {
        if (column === "id" || column === COUNTER) continue;
        const fact = { table, token: String(values.token), column, value, id: values.id };
        facts.set(nameFact(fact), fact);
      }
    }
  }
  return facts;
}
