/** Tests the precedence between a change and the newer local changes to its row, as a table. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { type ChangeKind, decide, type RowState, UNCONTESTED } from "../../../../src/replication/apply/precedence.ts";

const ORIGINS = ["remote", "replayed", "catch-up", "parked", "snapshot", "own"] as const;

const RAISE = "keep newer and raise";
const SUPERSEDED = `${RAISE}, superseded`;
const WITHDRAW = "withdraw, updates lost";
const KEEP = "keep newer, superseded";
const MISSING = "ignore, row missing";
const YIELD = "yield unique value";

/** One outcome for all origins, or one for each of ORIGINS. An outcome is "action" or "action, conflict". */
type Outcomes = string | readonly string[];
const ifConcurrent = (action: string, conflict: string) => [...Array(5).fill(`${action}, ${conflict}`), action];
const NEWER_ROW_WINS = [SUPERSEDED, SUPERSEDED, SUPERSEDED, KEEP, SUPERSEDED, "keep newer"];
const OVERRIDDEN = [...Array(5).fill("write, overridden"), "write"];

const TABLE: readonly [ChangeKind[], Partial<RowState>, Outcomes][] = [
  [["insert", "update", "patch", "empty patch"], {}, "write"],
  [["delete"], {}, "delete"],
  [["withdrawn update"], { pending: "update" }, "displace others"],
  [["withdrawn patch"], { pending: "update" }, "ignore"],

  [["delete"], { pending: "patches" }, [
    WITHDRAW,
    WITHDRAW,
    "delete, updates lost",
    "delete, updates lost",
    WITHDRAW,
    "delete",
  ]],
  [["delete"], { pending: "update" }, [WITHDRAW, WITHDRAW, KEEP, KEEP, WITHDRAW, "keep newer"]],
  [["delete"], { pending: "insert or delete" }, [KEEP, KEEP, KEEP, KEEP, "keep newer", "keep newer"]],

  [["insert", "update", "patch"], { pending: "insert or delete" }, NEWER_ROW_WINS],
  [["insert", "update", "patch"], { pending: "update" }, NEWER_ROW_WINS],
  [["empty patch"], { pending: "update" }, [RAISE, RAISE, RAISE, "keep newer", RAISE, "keep newer"]],
  [["insert", "update", "patch"], { pending: "patches" }, "write"],
  [["insert", "update", "patch"], { pending: "patches", isOverridden: true }, OVERRIDDEN],

  [["insert"], { pending: "patches", mayBeOtherRecord: true }, [WITHDRAW, ...Array(5).fill("write")]],
  [["insert"], { pending: "update", mayBeOtherRecord: true }, [WITHDRAW, ...NEWER_ROW_WINS.slice(1)]],
  [["insert"], { pending: "insert or delete", mayBeOtherRecord: true }, NEWER_ROW_WINS],

  [["patch"], { missing: "everywhere" }, "ignore"],
  [["patch"], { missing: "maybe displaced" }, [MISSING, "ignore", "ignore", MISSING, "ignore", "ignore"]],
  [["patch"], { missing: "only here" }, "ignore, incomplete"],
  [["patch"], { missing: "everywhere", pending: "insert or delete" }, ifConcurrent("ignore", "superseded")],
  [["patch"], { missing: "everywhere", uniqueHolder: "pending" }, ifConcurrent("ignore", "displaced")],

  [["insert", "update", "patch"], { uniqueHolder: "pending" }, ifConcurrent(YIELD, "displaced")],
  [
    ["insert", "update"],
    { uniqueHolder: "pending", pending: "patches", isOverridden: true },
    ifConcurrent(YIELD, "displaced"),
  ],
  [["insert", "update", "patch"], { uniqueHolder: "parked" }, YIELD],

  [["insert", "update", "patch", "delete"], { isReplacedLater: true }, "keep newer"],
];

/** Only parked changes have rivals. */
const PARKED_TABLE: readonly [ChangeKind, Partial<RowState>, string][] = [
  ["update", { parkedRival: "won" }, "write, parked rival"],
  ["update", { parkedRival: "won", isReplacedLater: true }, "keep newer, parked rival"],
  ["update", { parkedRival: "won", pending: "update" }, KEEP],
  ["delete", { parkedRival: "lost" }, "delete, parked rival"],
  ["delete", { parkedRival: "lost", pending: "patches" }, "delete, updates lost"],
  ["delete", { parkedRival: "won", pending: "patches" }, "delete, parked rival"],
  ["delete", { isReplacedLater: true, pending: "patches" }, "keep newer"],
];

function describe(change: ChangeKind, origin: typeof ORIGINS[number], row: Partial<RowState>) {
  const { action, conflict } = decide(change, origin, { ...UNCONTESTED, ...row });
  return conflict === undefined ? action : `${action}, ${conflict}`;
}

test("the action and the conflict follow from the change, its origin and the row's state", () => {
  for (const [changes, row, outcomes] of TABLE) {
    const expected = typeof outcomes === "string" ? ORIGINS.map(() => outcomes) : outcomes;
    for (const change of changes) {
      const actual = ORIGINS.map((origin) => describe(change, origin, row));
      assert.deepEqual(actual, expected, `${change} meets ${JSON.stringify(row)}`);
    }
  }
});

test("a snapshot's row that the pending entries build on is not logged when it loses to them", () => {
  for (const row of [{ pending: "update" }, { pending: "insert or delete" }, { uniqueHolder: "pending" }] as const) {
    assert.equal(decide("insert", "snapshot", { ...UNCONTESTED, ...row }, true).conflict, undefined);
  }
  assert.equal(decide("delete", "snapshot", { ...UNCONTESTED, pending: "patches" }, true).conflict, "updates lost");
});

test("a parked change conflicts with its rival, unless a pending entry is more recent", () => {
  for (const [change, row, expected] of PARKED_TABLE) {
    assert.equal(describe(change, "parked", row), expected, `${change} meets ${JSON.stringify(row)}`);
  }
});
