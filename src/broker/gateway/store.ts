/**
 * What a door keeps beside the database: its certificates, who was invited, and who came. Each fact is a file of its own, made
 * or removed in one step: so `marmot invite` and the Marmot that runs need no lock between them.
 */
import { createHash, randomBytes } from "node:crypto";
import { mkdirSync, readFileSync, rmSync, statSync } from "node:fs";
import { join } from "node:path";
import * as v from "valibot";
import { type HostPort, hostPort } from "../server/server_config.ts";
import type { Certificates } from "./certificate_authority.ts";
import { writeFileAtomic } from "../../runtime/atomic_file.ts";
import { gatewayDirectory, memberKeys, PUBLIC_KEY, RECORD_SUFFIX } from "../server/authorized_keys.ts";

const FOLDER_MODE = 0o700;
const SECRET_BYTES = 16;
const FAILURE = "failure";

const doorSchema = v.object({
  listen: v.object({ host: v.string(), port: v.number() }),
  authority: v.string(),
  certificate: v.string(),
  key: v.string(),
});
const failureSchema = v.object({ listen: v.string(), reason: v.string() });
const invitationSchema = v.object({ uses: v.number(), expires: v.number(), used: v.array(v.string()) });
const memberSchema = v.object({ name: v.string(), since: v.string() });

/** Where it listens, and its certificates. */
export type DoorSettings = v.InferOutput<typeof doorSchema>;

/** A node that came by an invitation. */
export interface Member extends v.InferOutput<typeof memberSchema> {
  /** public nkey, which the broker knows it by */
  readonly key: string;
}

export class DoorFolder {
  private readonly folder: string;

  /** @param nodeFolder `<database>-marmot` */
  constructor(private readonly nodeFolder: string) {
    this.folder = gatewayDirectory(nodeFolder);
  }

  /** @returns undefined as long as nobody was invited */
  settings(): DoorSettings | undefined {
    return this.read(doorSchema, "door");
  }

  open(listen: HostPort, { authority, certificate, key }: Certificates): DoorSettings {
    const settings = { listen, authority, certificate, key };
    this.write("door", settings);
    return settings;
  }

  /** Why nobody listens at an address, for whoever invites. */
  failure(at: HostPort): string | undefined {
    const found = this.read(failureSchema, FAILURE);
    return found?.listen === hostPort(at) ? found.reason : undefined;
  }

  fail(at: HostPort, reason: string): void {
    if (this.failure(at) !== reason) this.write(FAILURE, { listen: hostPort(at), reason });
  }

  forgetFailure(): void {
    rmSync(join(this.folder, FAILURE + RECORD_SUFFIX), { force: true });
  }

  /** Another number after each change of settings or members. */
  get version(): string {
    const changed = ["door.json", "members"].map((name) =>
      statSync(join(this.folder, name), { throwIfNoEntry: false })
    );
    return changed.map((found) => found?.mtimeMs ?? 0).join();
  }

  /** @param expires ms since 1970. @returns the secret that whoever has it may come in by */
  invite(uses: number, expires: number): string {
    const secret = randomBytes(SECRET_BYTES).toString("base64url");
    this.write(invitationName(secret), { uses, expires, used: [] });
    return secret;
  }

  /**
   * Lets a node in, and the same node again: its first answer may have been lost.
   * @returns why not
   */
  admit(secret: string, key: string, name: string, now: Date): string | undefined {
    if (!PUBLIC_KEY.test(key)) return "it gave no key";
    const invitation = this.read(invitationSchema, invitationName(secret));
    if (invitation === undefined) return "there is no such invitation";
    const { uses, expires, used } = invitation;
    if (used.includes(key)) {
      return this.members().some((member) => member.key === key) ? undefined : "this node was forgotten since";
    }
    if (now.getTime() > expires) return "the invitation has expired";
    if (used.length >= uses) return "the invitation was used already";
    this.write(`members/${key}`, { name, since: now.toISOString() });
    this.write(invitationName(secret), { ...invitation, used: [...used, key] });
    return undefined;
  }

  members(): Member[] {
    return memberKeys(this.nodeFolder).flatMap((key) => {
      const member = this.read(memberSchema, `members/${key}`);
      return member === undefined ? [] : [{ key, ...member }];
    });
  }

  /** Lets these in as well, which others have let in before. @param nodes public nkeys, and names where they are known */
  keep(nodes: readonly (readonly [key: string, name: string | undefined])[], now: Date): void {
    const known = new Set(this.members().map(({ key }) => key));
    const since = now.toISOString();
    for (const [key, name = "let in by another node"] of nodes) {
      if (!known.has(key)) this.write(`members/${key}`, { name, since });
    }
  }

  remove({ key }: Member): void {
    rmSync(join(this.folder, "members", key + RECORD_SUFFIX), { force: true });
  }

  private read<S extends v.GenericSchema>(schema: S, name: string): v.InferOutput<S> | undefined {
    try {
      return v.parse(schema, JSON.parse(readFileSync(join(this.folder, name + RECORD_SUFFIX), "utf8")));
    } catch (error) {
      if (isMissing(error)) return undefined;
      throw error;
    }
  }

  private write(name: string, value: unknown): void {
    for (const folder of ["", "invitations", "members"]) {
      mkdirSync(join(this.folder, folder), { recursive: true, mode: FOLDER_MODE });
    }
    writeFileAtomic(join(this.folder, name + RECORD_SUFFIX), `${JSON.stringify(value)}\n`);
  }
}

/** The secret itself is not kept. */
function invitationName(secret: string): string {
  return `invitations/${createHash("sha256").update(secret).digest("hex")}`;
}

function isMissing(error: unknown): boolean {
  return error instanceof Error && "code" in error && error.code === "ENOENT";
}
