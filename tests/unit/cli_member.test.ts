/** Tests the warnings and errors of a joining node before it has a broker connection. */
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

const NEVER_ABORTED = new AbortController().signal;

function loadFlags(flags: ConfigSources["flags"]): EffectiveConfig {
  return loadConfig({ flags, variables: {}, directory: "/" });
}

test("a node without a database logs which broker is unreachable and keeps retrying", async () => {
  await using folder = await tempFolder();
  const [log, stop, address] = [createRecordingLog(), new AbortController(), `127.0.0.1:${await freePort()}`];
  let now = 0;
  const clock = {
    now: () => now,
    sleep: (ms: number, signal: AbortSignal) => {
      now += ms;
      // Stop after ten minutes of retries.
      if (now > 600_000) stop.abort(new Error("stopped"));
      return signal.aborted ? Promise.reject(signal.reason) : Promise.resolve();
    },
  };
  const effective = loadFlags({ dbPath: folder.file("my.db"), natsUrl: [`nats://${address}`] });
  const runtime = { ...systemRuntime(log), clock };
  await assert.rejects(downloadMemberDatabase(effective, runtime, stop.signal), /stopped/);
  const warnings = log.entries.filter(({ level }) => level === "warn");
  assert.ok(warnings.length > 1 && warnings.length <= 11, `${warnings.length}`);
  assert.match(String(warnings[0]!.fields.reason), new RegExp(`${address}: connection refused\\. Start the server`));
});

test("rejects embedded broker options before a node joins, naming them as the user specified them", async () => {
  await using folder = await tempFolder();
  const { authority } = await createGatewayCertificates(Date.now());
  const addresses = [`127.0.0.1:${await freePort()}`];
  const join = encodeInvitation({ addresses, authority, secret: "secret", expires: Date.now() + 60_000 });
  const baseFlags = { dbPath: folder.file("my.db"), listen: "127.0.0.1:4222" };
  const assertRejected = (flags: ConfigSources["flags"], reason: RegExp) =>
    assert.rejects(
      resolveMembership(loadFlags(flags), createRecordingLog(), NEVER_ABORTED),
      (error) => error instanceof MarmotError && error.exitCode === EXIT.usage && reason.test(error.message),
    );
  await assertRejected({ ...baseFlags, join }, /^Cannot use --listen with --join: .* Remove --listen\.$/);
  assert.equal(existsSync(folder.file("my.db-marmot")), false);
  await mkdir(folder.file("my.db-marmot"));
  writeMemberFile(folder.file("my.db-marmot"), { key: "", invitation: "", addresses, flags: [] });
  await assertRejected(baseFlags, /^Cannot use --listen: this node joined by invitation/);
});
