/** Tests how the commands in messages get their database. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { BrokerUnreachableError } from "../../../src/core/errors.ts";
import type { Log, LogFields } from "../../../src/core/runtime_interface.ts";
import { completeCommands, completeError, formatCommandOn } from "../../../src/core/suggested_commands.ts";
import { completeLog } from "../../../src/state/remedies.ts";

const TARGET = { dbPath: "/srv/my shop.db" };

test("a suggested command gets the quoted path before its arguments, and only once", () => {
  const text = "Run `marmot cluster shrink`, `marmot schema replicated` or `marmot lock -- ./job.sh`.";
  for (const dbPath of ["/srv/$& it's.db", "shop", "-shop.db"]) {
    const completed = completeCommands(text, { dbPath });
    assert.equal(completed.split("shop").length + completed.split("$&").length, 5, completed);
    assert.equal(completeCommands(completed, TARGET), completed);
  }
  assert.equal(
    completeCommands(text, TARGET),
    "Run `marmot cluster shrink '/srv/my shop.db'`, `marmot schema '/srv/my shop.db' replicated` or " +
      "`marmot lock '/srv/my shop.db' -- ./job.sh`.",
  );
});

test("a mention of a command, and a command for another node, do not get this node's path", () => {
  const others = ["web2:/data/b.db", "a node with a broker"].map((name) => formatCommandOn("invite", name));
  assert.deepEqual(others, ["marmot invite /data/b.db", "marmot invite DATABASE"]);
  for (const command of [...others, "marmot forget", "marmot run --once", "marmot status --help"]) {
    assert.equal(completeCommands(`\`${command}\``, TARGET), `\`${command}\``);
  }
});

test("only the commands for backups repeat the store", () => {
  const text = "`marmot restore --list` or `marmot status`";
  const storeArguments = ["--store", "my store"];
  assert.equal(
    completeCommands(text, { dbPath: "a.db", storeArguments }),
    "`marmot restore a.db --store 'my store' --list` or `marmot status a.db`",
  );
  assert.match(
    completeCommands(text, { dbPath: undefined, storeArguments }),
    /^`marmot restore --store 'my store' --l/,
  );
});

test("an error keeps its class, and a log keeps the names and values of users", () => {
  const [bare, complete] = ["see `marmot nodes`", "see `marmot nodes '/srv/my shop.db'`"];
  const error = new BrokerUnreachableError(bare);
  assert.equal(completeError(error, TARGET), error);
  assert.equal(error.message, complete);
  const lines: [string, LogFields | undefined][] = [];
  const write: Log["info"] = (message, fields) => void lines.push([message, fields]);
  completeLog({ debug: write, info: write, warn: write, error: write }, TARGET).warn(bare, {
    reason: bare,
    path: bare,
  });
  assert.deepEqual(lines, [[complete, { reason: complete, path: bare }]]);
});
