/** Tests that a remedy or a message suggests each command for a node that may run it. */
import assert from "node:assert/strict";
import { mkdirSync, writeFileSync } from "node:fs";
import { test } from "node:test";
import { formatCommand } from "../../../src/core/format.ts";
import { buildFindings } from "../../../src/doctor/findings.ts";
import { resolveDatabasePaths } from "../../../src/state/database_paths.ts";
import { listFaults } from "../../../src/state/faults.ts";
import { writeMemberFile } from "../../../src/state/membership_file.ts";
import { completeLog } from "../../../src/state/remedies.ts";
import { createRecordingLog } from "../../harness/doubles/recording_log.ts";
import { tempFolder } from "../../harness/runner/tmp.ts";

for (const role of [undefined, "reader", "device"] as const) {
  test(`the remedies of a ${role ?? "full member"} name its own database only in commands that it may run`, async () => {
    await using folder = await tempFolder();
    writeFileSync(folder.file("app.db"), "");
    const place = { ...resolveDatabasePaths(folder.file("app.db")), created: false };
    mkdirSync(place.folder);
    writeMemberFile(place.folder, { key: "key", role, invitation: "", addresses: [], flags: [] });
    const assertSuggests = (remedy: string, name: string, isOwn: boolean) => {
      assert.ok(remedy.includes(isOwn ? formatCommand(name, place.dbPath) : `marmot ${name} DATABASE`), remedy);
      assert.equal(remedy.startsWith("Use a full member"), !isOwn, remedy);
    };
    const parked = [{ table: "extra", reason: "it is missing" }];
    const problem = { subject: "table", name: "extra", code: "missing_table", stands: true, reason: "it is missing" };
    const [running] = listFaults(place, { parked, problems: [problem as never], hasLocalSchema: true });
    assertSuggests(running!.remedy, "schema", role === undefined);
    const [stopped] = listFaults(place, { parked });
    assertSuggests(stopped!.remedy, "status", true);
    const { findings: [finding] } = buildFindings({ verification_unanswered: [{ detail: "b" }] }, place.dbPath);
    assertSuggests(finding!.remedy, "verify", role === undefined);
    const command = `${formatCommand("merge", place.dbPath)} post --max seen`;
    const observations = { contested_columns: [{ table: "post", command }], free_pages: [{ detail: "app.db" }] };
    const found = new Map(buildFindings(observations, place.dbPath).findings.map((one) => [one.kind, one]));
    assert.equal(
      found.get("contested_columns").items[0].command,
      role === undefined ? command : "marmot merge DATABASE post --max seen # on a full member",
    );
    assert.equal(found.get("free_pages").remedy.includes("marmot lock"), role === undefined);

    const log = createRecordingLog();
    const reason = "Run `marmot ids --block 256`.";
    completeLog(log, place).warn("see `marmot schema`", { reason });
    const expected = role === undefined
      ? `Run \`marmot ids ${place.dbPath} --block 256\`.`
      : "Run `marmot ids DATABASE --block 256` (DATABASE is that of a full member).";
    const [{ message, fields }] = log.entries;
    assert.deepEqual([message, fields.reason], [`see \`marmot schema ${place.dbPath}\``, expected]);
  });
}
