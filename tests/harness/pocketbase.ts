/** PocketBase, a real one, and what a test asks of it. */
import assert from "node:assert/strict";
import type { Installed } from "./applications.ts";
import { freePort } from "./nats.ts";
import { type Program, startProgram } from "./process.ts";

export const PASSWORD = "password123";
/** name and password */
export const SUPERUSER = ["root@x.test", PASSWORD] as const;
const OPEN = { type: "base", listRule: "", viewRule: "", createRule: "", fields: [{ name: "text", type: "text" }] };

/** One PocketBase, beside its own database. */
export class PocketBaseServer {
  private constructor(private readonly port: number, readonly program: Program) {}

  /**
   * It ends when SQLite refuses the transaction in which it looks at its migrations, since that reads first: that is so while
   * Marmot writes, for a few ms. It is started again then, as a service is.
   */
  static async start(installed: Installed, folder: string, starts = 3): Promise<PocketBaseServer> {
    const port = await freePort();
    const command = [installed.program, "serve", "--http", `127.0.0.1:${port}`, "--dir", folder];
    const program = await startProgram(command);
    // of the refused statements it may tell the last only, which fails for that of the first
    const [, refused] = await program.waitFor(/Server started at|(failed to save applied migration)/);
    if (refused === undefined) return new PocketBaseServer(port, program);
    await program.stop();
    assert.ok(starts > 1, program.output);
    return await PocketBaseServer.start(installed, folder, starts - 1);
  }

  /** A GET, or a POST with a body. @returns its answer; rejects with what PocketBase says when it refuses */
  async ask(path: string, body?: unknown, token = "", method = "POST"): Promise<Record<string, unknown>> {
    const headers = { "content-type": "application/json", authorization: token };
    const post = body === undefined ? {} : { method, body: JSON.stringify(body) };
    const response = await fetch(`http://127.0.0.1:${this.port}/api/${path}`, { headers, ...post });
    const text = await response.text();
    if (!response.ok) throw new Error(`${path}: ${text}`);
    return text === "" ? {} : JSON.parse(text);
  }

  async logIn(collection: string, identity: string): Promise<string> {
    return String(
      (await this.ask(`collections/${collection}/auth-with-password`, { identity, password: PASSWORD })).token,
    );
  }

  /** On each node by itself, with one id: the rows that describe collections are left out. */
  async create(name: string): Promise<void> {
    await this.ask(
      "collections",
      { ...OPEN, name, id: name.padEnd(15, "0") },
      await this.logIn("_superusers", SUPERUSER[0]),
    );
  }

  /** Gives a collection one more text. */
  async extend(name: string, field: string): Promise<void> {
    const token = await this.logIn("_superusers", SUPERUSER[0]);
    const { fields } = await this.ask(`collections/${name}`, undefined, token);
    const more = { fields: [...fields as unknown[], { name: field, type: "text" }] };
    await this.ask(`collections/${name}`, more, token, "PATCH");
  }

  async remove(name: string): Promise<void> {
    await this.ask(`collections/${name}`, {}, await this.logIn("_superusers", SUPERUSER[0]), "DELETE");
  }

  async count(collection: string): Promise<unknown> {
    return (await this.ask(`collections/${collection}/records?perPage=1`)).totalItems;
  }
}
