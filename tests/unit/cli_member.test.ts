/** What a node says before it has a broker: one that joins, or whose broker is away. */
import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { mkdir } from "node:fs/promises";
import { test } from "node:test";
import { downloadMemberDatabase, resolveMembership } from "../../src/app/join_by_invitation.ts";
import type { EffectiveConfig } from "../../src/config/effective.ts";
import { type ConfigSources, loadConfig } from "../../src/config/load.ts";
import { EXIT, MarmotError } from "../../src/core/errors.ts";
import { writeMemberFile } from "../../src/state/membership_file.ts";
import { createGatewayCertificates } from "../../src/broker/gateway/certificate_authority.ts";
import { encodeInvitation } from "../../src/broker/gateway/invitation.ts";
import { systemRuntime } from "../../src/runtime/system_runtime.ts";
import { createRecordingLog } from "../harness/recording_log.ts";
import { freePort } from "../harness/nats.ts";
import { tempFolder } from "../harness/tmp.ts";

const NEVER = new AbortController().signal;

function configured(flags: ConfigSources["flags"]): EffectiveConfig {
  return loadConfig({ flags, variables: {}, directory: "/" });
}

test("a node without a database says which broker does not answer, and waits for it", async () => {
  await using folder = await tempFolder();
  const [log, stop, address] = [createRecordingLog(), new AbortController(), `127.0.0.1:${await freePort()}`];
  let now = 0;
  const clock = {
    now: () => now,
    sleep: (ms: number, signal: AbortSignal) => {
      now += ms;
      // so long after the first word it still tries
      if (now > 600_000) stop.abort(new Error("stopped"));
      return signal.aborted ? Promise.reject(signal.reason) : Promise.resolve();
    },
  };
  const effective = configured({ dbPath: folder.file("my.db"), natsUrl: [`nats://${address}`] });
  const runtime = { ...systemRuntime(log), clock };
  await assert.rejects(downloadMemberDatabase(effective, runtime, stop.signal), /stopped/);
  const said = log.entries.filter(({ level }) => level === "warn");
  assert.ok(said.length > 1 && said.length <= 11, `${said.length}`);
  assert.match(String(said[0]!.fields.reason), new RegExp(`${address}: nothing listens there\\. Start the server`));
});

test("options of a broker of its own are refused before a node joins, in the words that were given", async () => {
  await using folder = await tempFolder();
  const { authority } = await createGatewayCertificates(Date.now());
  const addresses = [`127.0.0.1:${await freePort()}`];
  const join = encodeInvitation({ addresses, authority, secret: "secret", expires: Date.now() + 60_000 });
  const given = { dbPath: folder.file("my.db"), listen: "127.0.0.1:4222" };
  const refused = (flags: ConfigSources["flags"], reason: RegExp) =>
    assert.rejects(
      resolveMembership(configured(flags), createRecordingLog(), NEVER),
      (error) => error instanceof MarmotError && error.exitCode === EXIT.usage && reason.test(error.message),
    );
  await refused({ ...given, join }, /^Cannot use --listen together with --join: .* Leave --listen out\.$/);
  assert.equal(existsSync(folder.file("my.db-marmot")), false);
  await mkdir(folder.file("my.db-marmot"));
  writeMemberFile(folder.file("my.db-marmot"), { key: "", invitation: "", addresses, flags: [] });
  await refused(given, /^Cannot use --listen: this node has joined a cluster by an invitation/);
});
