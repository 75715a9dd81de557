/**
 * Checks that the JSON reference has every field that the source declares, including those that only a fault produces.
 * tests/e2e/json_output.test.ts checks real output.
 */
import assert from "node:assert/strict";
import { readdirSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { COMMANDS } from "../../src/cli/command_table.ts";
import { EVENTS } from "../../src/core/events.ts";
import { listSections, listUndocumented } from "../harness/project/json_reference.ts";
import { PROJECT } from "../harness/runner/runtime.ts";
import { listJsonLiteralFields, listTypeFields, listTypeLiterals } from "../harness/project/type_fields.ts";

const TYPES: readonly [path: string, type: string, sections: readonly string[]][] = [
  ["src/doctor/examine.ts", "ExaminedStatus", listSections("status")],
  ["src/state/status.ts", "NodeStatus", ["status", "Status file"]],
  ["src/doctor/findings.ts", "Findings", ["doctor"]],
  ["src/cli/commands/nodes.ts", "NodeWithSnapshot", ["nodes", "HTTP routes"]],
  ["src/cli/commands/nodes_brokers.ts", "ListedBroker", ["nodes"]],
  ["src/node/admin/conflicts.ts", "ConflictReport", ["conflicts"]],
  ["src/state/verify_report.ts", "VerifyReport", ["verify"]],
  ["src/cli/backup/verify_restore.ts", "VerifiedRestore", ["verify"]],
  ["src/snapshot/manifest.ts", "Manifest", listSections("snapshot")],
  ["src/parts/backup/snapshot/table_reports.ts", "IncompleteTable", ["restore"]],
  ["src/app/create_invitation.ts", "IssuedInvitation", ["invite"]],
  ["src/app/merge_settings.ts", "TableReport", ["merge"]],
  ["src/node/admin/id_report.ts", "TableIdReport", ["ids"]],
  ["src/cli/commands/keyless.ts", "KeylessTable", ["keyless"]],
  ["src/http/dashboard_conflicts.ts", "ShownConflict", ["conflicts", "HTTP routes"]],
];

/** A node's report has these fields, but `ListedNode` omits them. */
const OMITTED = ["call", "reached", "durable"];
/** The status file has these fields, but `StatusReport` omits them. */
const ONLY_IN_STATUS_FILE = ["pid", "onlyReaders", "lockedByCommand", "ended"];

for (const [path, type, sections] of TYPES) {
  test(`docs/reference/json.md describes every field of ${type}`, () => {
    const omitted = type === "ExaminedStatus" ? [...OMITTED, ...ONLY_IN_STATUS_FILE] : OMITTED;
    const fields = listTypeFields(path, type).filter((field) => !omitted.includes(field));
    assert.notEqual(fields.length, 0);
    assert.deepEqual(listUndocumented(fields, sections), []);
  });
}

test("docs/reference/json.md describes every field that a command lists in its report", () => {
  const folder = "src/cli/commands";
  const fields = readdirSync(join(PROJECT, folder)).flatMap((name) => listJsonLiteralFields(`${folder}/${name}`));
  assert.ok(fields.includes("lockedOut"));
  assert.deepEqual(listUndocumented([...fields, "unheardOf"], Object.keys(COMMANDS).flatMap(listSections)), [
    "unheardOf",
  ]);
});

test("docs/reference/json.md describes every problem code and kind of conflict", () => {
  const codes = listTypeLiterals("src/core/problems.ts", "ProblemCode");
  const kinds = listTypeLiterals("src/sqlite/metadata/conflicts.ts", "ConflictKind");
  assert.ok(codes.includes("missing_table") && kinds.includes("displaced"));
  assert.deepEqual([...listUndocumented(codes, ["status"]), ...listUndocumented(kinds, ["conflicts"])], []);
});

test("each event has a short code, and events share a code only if they share a name", () => {
  for (const { code, name } of Object.values(EVENTS)) {
    assert.match(code, /^[a-z][a-z_]{1,29}$/);
    assert.deepEqual(Object.values(EVENTS).filter((other) => (other.code === code) !== (other.name === name)), []);
  }
});
