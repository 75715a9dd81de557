/** Replays the commands of the container files in packaging/ as local processes, without a container engine. */
import assert from "node:assert/strict";
import { mkdirSync, writeFileSync } from "node:fs";
import { delimiter } from "node:path";
import { env } from "node:process";
import { DatabaseSync } from "node:sqlite";
import { setTimeout as sleep } from "node:timers/promises";
import { type Installed, runInstalled } from "../applications/applications.ts";
import { waitUntil } from "./cluster.ts";
import { readDocument } from "../project/documents.ts";
import { freePort, natsServerFlags } from "../servers/nats.ts";
import { type Program, type ProgramResult, runProgram, startProgram } from "../runner/process.ts";
import { marmotCommand, PROJECT } from "../runner/runtime.ts";
import type { TempFolder } from "../runner/tmp.ts";

const BUSY_TIMEOUT_MS = 30_000;
/** Each probe is a process, which competes with the nodes for CPU time. */
const PROBE_INTERVAL_MS = 500;
const YAML_TO_JSON = "import json, sys, yaml; json.dump(list(yaml.safe_load_all(sys.stdin)), sys.stdout)";

/** Parses the documents of a YAML text, with the parser that the linters include. */
export async function parseYaml<T>(linters: Installed, input: string): Promise<T[]> {
  return JSON.parse(await runInstalled(linters, ["-c", YAML_TO_JSON], { input }));
}

export function readManifest<T>(linters: Installed, name: string): Promise<T[]> {
  return parseYaml(linters, readDocument(`packaging/${name}`));
}

/** Returns the arguments of an instruction in exec form, for the image of the Compose services. */
export function readInstruction(name: "HEALTHCHECK" | "CMD"): string[] {
  const file = readDocument("packaging/site.Containerfile");
  return JSON.parse(new RegExp(`^${name} [^[]*(\\[.*\\])$`, "m").exec(file)![1]!);
}

/**
 * A host with its own /data and ports. /cluster is shared by all hosts in the folder, /app is examples/, and
 * MARMOT_ADVERTISE_ADDR and MARMOT_PEERS stand for the gateways of this host and of its peers.
 */
export class ContainerHost implements AsyncDisposable {
  main: Program | undefined;

  private constructor(
    private readonly folder: TempFolder,
    private readonly name: string,
    /** Stands for 0.0.0.0:8080. */
    readonly proxyAddress: string,
    /** Stands for 3000. */
    private readonly applicationPort: number,
    private readonly variables: Record<string, string | undefined>,
  ) {}

  static async create(folder: TempFolder, name: string): Promise<ContainerHost> {
    for (const directory of [name, "cluster", "bin"]) mkdirSync(folder.file(directory), { recursive: true });
    const command = marmotCommand().map((word) => `'${word}'`).join(" ");
    writeFileSync(folder.file("bin", "marmot"), `#!/bin/sh\nexec ${command} "$@"\n`, { mode: 0o755 });
    return new ContainerHost(folder, name, `127.0.0.1:${await freePort()}`, await freePort(), {
      PATH: folder.file("bin") + delimiter + env.PATH,
      MARMOT_BROKER_ADDR: `127.0.0.1:${await freePort()}`,
      MARMOT_NATS_SERVER: (await natsServerFlags())[1],
    });
  }

  async start(command: readonly string[], peers: readonly ContainerHost[]): Promise<void> {
    const gateways = peers.map(({ variables }) => variables.MARMOT_BROKER_ADDR).join();
    const words = command.map((word) => word.replace(/(?<=^MARMOT_PEERS=).*/, gateways));
    this.main = await startProgram(this.translate(words), { env: this.variables });
  }

  /** Runs a command that must succeed, and returns its output. */
  async run(command: readonly string[]): Promise<string> {
    const { code, stdout, stderr } = await this.exec(command);
    assert.equal(code, 0, stderr);
    return stdout;
  }

  /** Creates the table `note`, and waits until it is captured. */
  async createTable(): Promise<void> {
    this.sql("CREATE TABLE note(id TEXT PRIMARY KEY)");
    await this.run(["marmot", "wait", "/data/app.db"]);
  }

  private exec(command: readonly string[]): Promise<ProgramResult> {
    return runProgram(this.translate(command), { env: this.variables });
  }

  /** Repeats a probe until it passes. Fails with the log if the main process exits first. */
  async waitForProbe(command: readonly string[]): Promise<void> {
    await waitUntil(`\`${command.join(" ")}\` passes on ${this.name}`, async () => {
      if (await Promise.race([this.main!.exited, Promise.resolve()])) throw new Error(this.main!.output);
      const { code } = await this.exec(command);
      if (code !== 0) await sleep(PROBE_INTERVAL_MS);
      return code === 0;
    });
  }

  /** Runs a statement as the application, and returns the first column of its rows. */
  sql(statement: string): unknown[] {
    const db = new DatabaseSync(this.folder.file(this.name, "app.db"), { timeout: BUSY_TIMEOUT_MS });
    try {
      return db.prepare(statement).all().map((row) => Object.values(row)[0]);
    } finally {
      db.close();
    }
  }

  async stop(): Promise<void> {
    await this.main?.stop();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.stop();
  }

  private translate(command: readonly string[]): string[] {
    const words = command.map((word) =>
      word.replace(/\b3000\b/g, String(this.applicationPort)).replace("0.0.0.0:8080", this.proxyAddress)
        .replace(/(?<!\S)\/app\//g, `${PROJECT}examples/`)
        .replace(/\/(data|cluster)\//g, (_, volume) => `${this.folder.file(volume === "data" ? this.name : volume)}/`)
        .replace(/(?<=^MARMOT_ADVERTISE_ADDR=).*/, this.variables.MARMOT_BROKER_ADDR!)
    );
    // `env` searches the PATH of the container.
    return ["env", ...words];
  }
}

/** Waits until a query returns the expected values, separated by commas, on every host. */
export function waitForRows(hosts: readonly ContainerHost[], query: string, expected: string): Promise<void> {
  const hasRows = () => Promise.resolve(hosts.every((host) => host.sql(query).join() === expected));
  return waitUntil(`every node has ${expected}`, hasRows);
}
