/** Tests which permissions of a secret's file deserve a warning. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { isExposed } from "../../../src/app/resolve_config.ts";

const [ROOT, SERVICE] = [0, 1000];

test("a secret may be readable by its group only if the node cannot read it otherwise", () => {
  assert.equal(isExposed({ mode: 0o440, uid: ROOT }, SERVICE), false);
  assert.equal(isExposed({ mode: 0o444, uid: ROOT }, SERVICE), true);
  assert.equal(isExposed({ mode: 0o640, uid: SERVICE }, SERVICE), true);
  assert.equal(isExposed({ mode: 0o640, uid: SERVICE }, ROOT), true);
  assert.equal(isExposed({ mode: 0o600, uid: SERVICE }, SERVICE), false);
});
