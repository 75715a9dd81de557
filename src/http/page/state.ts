/**
 * Describes the parts of GET /state that the page reads. This file imports nothing, because the page is checked against
 * the browser's types. The server's response is checked against it in dashboard_state.ts.
 */

export type Level = "good" | "warning" | "unknown" | "bad";

/** The answer to one of the three questions. */
export interface Verdict {
  readonly level: Level;
  readonly answer: string;
  readonly reason: string;
  readonly command?: string | undefined;
  readonly commandNode?: string | undefined;
}

export interface Verdicts {
  /** Is my data safe? */
  readonly data: Verdict;
  /** Can I lose a machine? */
  readonly machine: Verdict;
  /** What should I do now? */
  readonly action: Verdict;
}

/** Something that an operator should know or do. */
export interface Concern {
  /** Unique, and constant while the concern lasts. */
  readonly id: string;
  readonly level: Exclude<Level, "good">;
  readonly affects: readonly ("data" | "machine")[];
  readonly title: string;
  /** A short imperative. */
  readonly action: string;
  /** The affected tables or nodes, or the causes. */
  readonly items?: readonly string[];
  /** Text in backticks is a command. */
  readonly advice: string;
  /** The statements and commands that concern single items. */
  readonly sql?: readonly string[];
  readonly command?: string | undefined;
  /** The label of the node on which to run the command, unless that is this one. */
  readonly commandNode?: string | undefined;
}

export interface ShownNode {
  readonly id: string;
  /** Its ID in the site's main database, if the page shows another. */
  readonly mainNode?: string | undefined;
  readonly name: string;
  /** The shortest form of the name that no other node has. */
  readonly label: string;
  readonly health: "ok" | "lagging" | "offline" | "stopped" | "silent";
  /** True if it is running and reports an error. */
  readonly faulty: boolean;
  readonly server?: string | undefined;
  readonly version: string;
  /** Absent for a full member. */
  readonly role?: string | undefined;
  readonly lastContact?: string | undefined;
  readonly behind: { readonly messages: number; readonly seconds: number };
  readonly pending: number;
  readonly faults?: readonly { readonly severity: string; readonly cause: string }[] | undefined;
  readonly backup?: { readonly failure: string | null } | undefined;
}

/** The brokers of the stream that tolerates the fewest failures. */
export interface Quorum {
  readonly needed: number;
  readonly current: number;
  readonly brokers: readonly {
    readonly server: string;
    readonly state: "current" | "behind" | "away";
    readonly isLeader: boolean;
  }[];
}

export interface Backup {
  /** The cluster's last snapshot in a store. */
  readonly snapshot: { readonly time: string; readonly store: string } | null;
  /** Whether this node can list its store. Null if it has none, or has not tried recently. */
  readonly storeUp: boolean | null;
  readonly hasStore: boolean;
  /** When `verify --restore` last succeeded on any node. */
  readonly tested: string | null;
}

interface Lease {
  readonly holder: string | null;
  readonly use: string | null;
  readonly queue: readonly string[];
  readonly acquired: number;
  readonly waitSeconds: number;
  readonly rewinds: number;
  readonly rewinding: boolean;
  readonly writesOutside: number;
}

export interface ResponseTime {
  readonly medianMs: number;
  readonly p95Ms: number;
}

export interface Uploads {
  readonly ready: boolean;
  readonly behind: boolean;
  /** The files that this node has yet to send, and to receive. */
  readonly outgoing: number;
  readonly incoming: number;
  /** The changes of files since the node started. */
  readonly sent: number;
  readonly received: number;
}

/** What is the same whichever database the page shows. */
export interface Site {
  readonly proxy?: Report["proxy"];
  readonly lease?: Lease | undefined;
  readonly uploads?: Uploads | undefined;
  /** The time that the backups of all databases reach. */
  readonly restorableUntil?: string | undefined;
}

export interface Report {
  readonly db: string;
  readonly node: string | undefined;
  readonly pending: readonly { readonly entries: number }[];
  readonly rows?: readonly { readonly table: string; readonly in: number; readonly out: number }[];
  readonly excluded: readonly { readonly name: string; readonly reason: string }[];
  readonly conflicts?: { readonly unresolved?: number };
  readonly backupStore?: { readonly address?: string | undefined };
  readonly verified?: { readonly finished: string; readonly differences: number } | undefined;
  readonly doctor?: { readonly errors: number; readonly warnings: number };
  readonly lease?: Lease;
  readonly proxy?: {
    readonly application?: "starting" | "up" | "down" | "hung" | "standby";
    readonly notReady?: string | undefined;
    readonly failing?: string | undefined;
    readonly readTime?: ResponseTime | undefined;
    readonly writeTime?: ResponseTime | undefined;
    readonly forwarded?: { readonly sent: number; readonly received: number } | undefined;
    readonly requests: Readonly<Record<"read" | "confirmed" | "unleased" | "rejected" | "unknown", number>>;
  } | undefined;
}

export interface Conflict {
  readonly id: string;
  readonly time: string;
  /** The table and the key. */
  readonly title: string;
  readonly description: string;
  readonly notes: readonly string[];
  /** The name, the winning value and the losing value of each column that differs or has collided. */
  readonly differences: readonly string[][];
  readonly movedIds?: string[][];
  /** The columns in which a displaced row has collided with the winner. */
  readonly unique?: readonly string[];
  /** True if the winner has since been changed or deleted. */
  readonly hasChanged: boolean;
  readonly winner: { readonly node: string };
  readonly loser: { readonly node: string; readonly row: object | null };
  readonly restoreCommand: string;
  readonly dismissCommand: string;
}

export interface State {
  /** The node's clock, in ISO 8601 format. The browser's clock may differ. */
  readonly time: string;
  /** Null while the node is starting. */
  readonly report: Report | null;
  readonly ready: boolean;
  /** What to run if the node stops responding. */
  readonly statusCommand?: string;
  /** The free space on the database's volume, unless that has no fixed size. */
  readonly freeBytes?: number;
  /** Present if the site has several databases. The first is the main one. */
  readonly databases?: readonly { readonly name: string; readonly label: string; readonly ready: boolean }[];
  /** Absent while the node is starting. */
  readonly site?: Site;
  readonly verdicts: Verdicts;
  /** Worst first. */
  readonly concerns: readonly Concern[];
  readonly nodes: readonly ShownNode[];
  /** The last list that was not empty. Present while `nodes` is empty, as during a broker outage. */
  readonly knownNodes?: readonly ShownNode[];
  /** False if `nodes` is missing or out of date. */
  readonly nodesCurrent: boolean;
  readonly totals?: string;
  /** Null if no broker has answered recently. */
  readonly quorum: Quorum | null;
  /** Null until the node has learned about the cluster's backup. */
  readonly backup: Backup | null;
  readonly snapshots: readonly { readonly time: string; readonly bytes: number; readonly stored: number }[];
  readonly conflicts: readonly Conflict[];
  readonly events: readonly { readonly description: string; readonly times: number; readonly last: string }[];
}
