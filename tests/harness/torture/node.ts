/** A node under torture: a database, a Marmot, a writing and a reading application, each a process that may be killed. */
import assert from "node:assert/strict";
import { copyFile, rename, rm } from "node:fs/promises";
import process from "node:process";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { EXIT } from "../../../src/core/errors.ts";
import { App } from "../app.ts";
import { type Program, runProgram, startProgram } from "../process.ts";
import type { LimitedDisk } from "../disk.ts";
import type { Lapse, Mark } from "./journal.ts";
import type { Link } from "./link.ts";
import { removeAll, sizeOf } from "./files.ts";
import { reports, type Status } from "./reports.ts";
import { OWN_SUM, prepareSql, PULSES, SHARED_SUM } from "./schema.ts";

const APPLICATION = fileURLToPath(new URL("./application.py", import.meta.url));
const WRITE_PAUSE_S = 0.06;
const READ_PAUSE_S = 0.03;
const SET_UP_ATTEMPTS = 10;
const SET_UP_TIMEOUT_MS = 30_000;
const EMPTY_WAL_MS = 500;
const TELL_TIMEOUT_MS = 240_000;
const SHARE_TIMEOUT = "5s";
const CLONE_TIMEOUT_MS = 180_000;
const LOOK_MS = 200;
const JOINED_TIMEOUT_MS = 180_000;
/** older copies that are kept; another takes the place of the oldest */
const COPIES = 2;

export interface NodeSetup {
  readonly name: string;
  /** for its database */
  readonly folder: string;
  /** for journals and copies */
  readonly keep: string;
  readonly seed: number;
  /** the command line that starts Marmot, without arguments */
  readonly command: readonly string[];
  readonly runtime: string;
  readonly args: readonly string[];
  /** to each broker */
  readonly links: readonly Link[];
  readonly disk: LimitedDisk | undefined;
  /** HOST:PORT at which others join it, if it runs a broker of its own */
  readonly door?: string | undefined;
  /** more arguments, of the one that the others join; a new machine in its place joins them */
  readonly founder?: readonly string[] | undefined;
}

interface Copy {
  readonly path: string;
  readonly mark: Mark;
}

/** How an older copy gets into the place of the database. */
export type Restore = "down" | "file" | "backup";

export class TortureNode {
  /** lives of the writing application so far; each has a journal */
  life = 0;
  readonly lapses: Lapse[] = [];
  /** what its programs said that must never be */
  readonly violations: string[] = [];
  reads = 0;
  writesWithoutRoom = 0;
  #commits = 0;
  #copies: Copy[] = [];
  #copied = 0;
  /** what was committed by then is on the brokers */
  #shared: Mark = { life: 0, bytes: 0 };
  /** transfers between its own accounts wait until an older copy has caught up */
  #bank = true;
  #marmot: Program | undefined;
  #formerly = "";
  #applications: Program[] = [];
  #args: readonly string[];

  constructor(readonly setup: NodeSetup) {
    this.#args = [...setup.args, ...setup.founder ?? []];
  }

  get name(): string {
    return this.setup.name;
  }

  get path(): string {
    return `${this.setup.folder}/${this.name}.db`;
  }

  /** of a node that has a part in a cluster which made itself */
  get brokerFolder(): string {
    return `${this.path}-marmot/cluster/nats`;
  }

  get journals(): string[] {
    return Array.from({ length: this.life }, (_, i) => this.#journal(i + 1));
  }

  get log(): string {
    return this.#formerly + (this.#marmot?.output ?? "");
  }

  /** about how many transactions its application has committed */
  get commits(): number {
    const last = (output: string) => reports(output).findLast(({ commits }) => commits !== undefined)?.commits ?? 0;
    return this.#commits + this.#applications.reduce((sum, { output }) => sum + last(output), 0);
  }

  get hasCopy(): boolean {
    return this.#copies.length > 0;
  }

  /** Something was said that must never be. */
  get isViolated(): boolean {
    return this.violations.length > 0 || this.#applications.some(({ output }) => output.includes('"violation"'));
  }

  async prepare(nodes: readonly string[]): Promise<void> {
    await using app = await App.start(this.path);
    await app.script(prepareSql(nodes));
  }

  async startMarmot(): Promise<void> {
    this.#watch(await startProgram([...this.setup.command, "--db-path", this.path, ...this.#args]));
  }

  /** The first start, which ends when the brokers' cluster can't make streams yet: tried until it does not. */
  async setUp(): Promise<void> {
    for (let attempt = 1;; attempt++) {
      const marmot = await startProgram([...this.setup.command, "--db-path", this.path, ...this.#args]);
      try {
        await marmot.waitFor(/connected/, { timeoutMs: SET_UP_TIMEOUT_MS });
        return this.#watch(marmot);
      } catch (error) {
        await marmot.kill();
        if (attempt >= SET_UP_ATTEMPTS) throw error;
      }
    }
  }

  /** Starts it for the first time on a machine that has nothing, and gets the database from the cluster. */
  async join(host: TortureNode): Promise<void> {
    const door = host.setup.door!;
    this.#args = this.setup.args;
    const invite = ["invite", "--db-path", host.path, "--address", door, "--broker-addr", door];
    const { code, stdout: invitation, stderr } = await runProgram([...host.setup.command, ...invite]);
    if (code !== EXIT.ok) throw new Error(`${host.name} can't invite ${this.name}: ${stderr}`);
    this.#watch(
      await startProgram([
        ...this.setup.command,
        ...["--db-path", this.path, "--join", invitation.trim()],
        ...this.#args,
      ]),
    );
    await this.#marmot!.waitFor(/ connected /, { timeoutMs: JOINED_TIMEOUT_MS });
    await this.#catchUp();
  }

  /** Until a new node is as new as the others, rows of its copy may be older again for a moment. */
  async #catchUp(): Promise<void> {
    const shardsNow = async () => (await this.status()).shards;
    let ends = await shardsNow();
    // the streams' ends are known with their sizes
    for (; ends.length === 0 || ends.some(({ bytes }) => bytes === undefined); ends = await shardsNow()) {
      await sleep(LOOK_MS);
    }
    while ((await shardsNow()).some(({ cursor }, shard) => cursor < ends[shard]!.end)) await sleep(LOOK_MS);
  }

  /** Nothing of it is left, as when its machine is lost. */
  async throwAway(): Promise<void> {
    await this.endMarmot();
    this.#copies = [];
    for (const suffix of ["", "-wal", "-shm", "-journal", "-marmot"]) await removeAll(this.path + suffix);
  }

  /** Whether the cluster has so many brokers, and each of them everything. */
  async hasBrokers(count: number): Promise<boolean> {
    const brokers = (await this.nodes()).match(/^marmot-.*$/gm) ?? [];
    return brokers.length === count && brokers.every((line) => line.endsWith(" complete"));
  }

  /** What `marmot nodes` prints, or why it can't. */
  async nodes(): Promise<string> {
    const { stdout, stderr } = await runProgram([...this.setup.command, "nodes", "--db-path", this.path]);
    return stdout + stderr;
  }

  /** SIGKILL, or SIGTERM */
  async endMarmot(how: "kill" | "stop" = "kill"): Promise<void> {
    const marmot = this.#marmot;
    this.#marmot = undefined;
    await marmot?.[how]();
    this.#formerly += marmot?.output ?? "";
  }

  freeze(): void {
    this.#marmot?.freeze();
  }

  thaw(): void {
    this.#marmot?.signal("SIGCONT");
  }

  async startApplications(): Promise<void> {
    this.life++;
    const common = { path: this.path, ownSum: OWN_SUM, sharedSum: SHARED_SUM };
    await this.#application("write", {
      ...common,
      name: this.name,
      seed: this.setup.seed,
      life: this.life,
      journal: this.#journal(this.life),
      bank: this.#bank,
      pauseS: WRITE_PAUSE_S,
    });
    await this.#application("read", { ...common, pulses: PULSES, pauseS: READ_PAUSE_S });
  }

  /** SIGKILL, in the middle of whatever they do. */
  async killApplications(): Promise<void> {
    const applications = this.#applications;
    this.#applications = [];
    for (const { pid } of applications) process.kill(-pid, "SIGKILL");
    await Promise.all(applications.map(({ exited }) => exited));
    for (const { output } of applications) this.#count(output);
  }

  /** To them and the shells they run. */
  signalApplications(signal: NodeJS.Signals): void {
    for (const { pid } of this.#applications) process.kill(-pid, signal);
  }

  /** Waits until the cluster has what was committed by now, unless that takes too long. */
  async share(): Promise<void> {
    const mark = await this.#mark();
    const { code } = await runProgram([
      ...this.setup.command,
      "wait",
      "--timeout",
      SHARE_TIMEOUT,
      "--db-path",
      this.path,
    ]);
    if (code === 0) this.#shared = mark;
  }

  /** The machine is gone, with all that was only there; another one gets the database from the cluster. */
  async replace(): Promise<void> {
    await this.killApplications();
    await this.throwAway();
    this.lapses.push({ copied: this.#shared, life: this.life + 1 });
    this.#bank = false;
    const command = [...this.setup.command, "clone", "--to", this.path, ...this.setup.args];
    // while the brokers elect a leader, each attempt ends at once
    for (const end = Date.now() + CLONE_TIMEOUT_MS;;) {
      const { code, stdout, stderr } = await runProgram(command, { timeoutMs: CLONE_TIMEOUT_MS });
      this.#formerly += stdout + stderr;
      if (code === 0) break;
      if (Date.now() >= end) throw new Error(`${this.name} gets no database: ${stderr}`);
    }
    await this.setUp();
    await this.#catchUp();
  }

  /** Keeps a copy: page by page, in WAL mode as the database is, or rewritten, which gives it a rollback journal. */
  async copy(): Promise<void> {
    const mark = await this.#mark();
    const path = `${this.setup.keep}/${this.name}.copy${this.#copied % (COPIES + 1)}`;
    await rm(path, { force: true });
    await using app = await App.start(this.path);
    if (this.#copied++ % 2 === 0) await app.run("VACUUM INTO ?", path);
    else {
      await app.python(`import sqlite3
target = sqlite3.connect(${JSON.stringify(path)})
db.backup(target)
target.close()`);
    }
    this.#copies = [{ path, mark }, ...this.#copies].slice(0, COPIES);
  }

  /** Puts a copy in the place of the database; no application may run. */
  async restore(how: Restore, choice: number): Promise<void> {
    const place = choice % this.#copies.length;
    const copy = this.#copies[place]!;
    // Newer ones are of a past that no longer is: what they hold as pending would be older than what is written now.
    this.#copies = this.#copies.slice(place);
    const pending = await this.#pending();
    if (how === "backup") {
      await using app = await App.start(this.path);
      await app.python(`import sqlite3
source = sqlite3.connect(${JSON.stringify(copy.path)})
source.backup(db)
source.close()`);
    } else {
      await copyFile(copy.path, `${this.path}.restored`);
      for (const suffix of ["-wal", "-shm", "-journal"]) await rm(this.path + suffix, { force: true });
      await rename(`${this.path}.restored`, this.path);
    }
    // With nothing pending all of it is in the stream, and nothing may be lost.
    if (pending) this.lapses.push({ copied: copy.mark, life: this.life + 1 });
    this.#bank = false;
  }

  /** Makes the WAL file empty, so that the next commit needs room; not while somebody reads or writes for long. */
  async emptyWal(): Promise<void> {
    await using app = await App.start(this.path);
    await app.run(`PRAGMA busy_timeout = ${EMPTY_WAL_MS}`);
    await app.run("PRAGMA wal_checkpoint(TRUNCATE)");
  }

  /** Whether an older copy has to catch up before the application may rely on what it reads. */
  get isBehind(): boolean {
    return !this.#bank;
  }

  async caughtUp(): Promise<boolean> {
    const status = await this.#askStatus();
    // somebody who is frozen may hold the lock
    if (status === undefined) return false;
    const { pending, shards } = status;
    return pending.length === 0 && shards.every(({ publisher }) => publisher === "ready");
  }

  /** The application's next life may transfer again. */
  trust(): void {
    this.#bank = true;
  }

  /** What `marmot status` says. */
  async status(): Promise<Status> {
    return await this.#askStatus() ?? assert.fail(`the database of ${this.name} is locked`);
  }

  /** @returns undefined when the database is locked */
  async #askStatus(): Promise<Status | undefined> {
    const command = [...this.setup.command, "status", "--json", "--db-path", this.path];
    const { code, stdout, stderr } = await runProgram(command);
    if (code === EXIT.database && stderr.includes("holds its lock")) return undefined;
    if (code !== 0) throw new Error(`marmot status failed on ${this.name}: ${stderr}`);
    return JSON.parse(stdout);
  }

  /** What each key holds, and what SQLite finds wrong with the file. */
  async tell(): Promise<{ state: Record<string, string>; problems: string[] }> {
    const options = { timeoutMs: TELL_TIMEOUT_MS };
    const command = ["python3", APPLICATION, "tell", JSON.stringify({ path: this.path })];
    const { code, stdout, stderr } = await runProgram(command, options);
    if (code !== 0) throw new Error(`cannot read ${this.name}: ${stderr}`);
    return JSON.parse(stdout);
  }

  async dump(): Promise<Record<string, string>> {
    await using app = await App.start(this.path);
    return await app.dump();
  }

  #watch(marmot: Program): void {
    this.#marmot = marmot;
    void marmot.exited.then((exit) => {
      if (this.#marmot === marmot) this.violations.push(`Marmot ended by itself: ${JSON.stringify(exit)}`);
    });
  }

  async #pending(): Promise<boolean> {
    await using app = await App.start(this.path);
    return Object.keys((await app.facts()).pending).length > 0;
  }

  async #mark(): Promise<Mark> {
    return { life: this.life, bytes: await sizeOf(this.#journal(this.life)) };
  }

  #journal(life: number): string {
    return `${this.setup.keep}/${this.name}-${life}.journal`;
  }

  async #application(mode: string, options: Record<string, unknown>): Promise<void> {
    const application = await startProgram(["python3", APPLICATION, mode, JSON.stringify(options)]);
    this.#applications.push(application);
    void application.exited.then(({ code }) => {
      if (this.#applications.includes(application)) {
        this.violations.push(`the application that ${mode}s ended with ${code}: ${application.stderr}`);
      }
    });
    await application.waitFor("started");
  }

  #count(output: string): void {
    const told = reports(output);
    this.reads += told.findLast(({ reads }) => reads !== undefined)?.reads ?? 0;
    this.#commits += told.findLast(({ commits }) => commits !== undefined)?.commits ?? 0;
    this.writesWithoutRoom += told.filter(({ full }) => full !== undefined).length;
    this.violations.push(...new Set(told.flatMap(({ violation }) => violation ?? [])));
  }
}
