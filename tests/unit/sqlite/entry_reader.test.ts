/** Tests that change log entries are read without altering their values. */
import assert from "node:assert/strict";
import { Buffer } from "node:buffer";
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { SqlText, type SqlValue } from "../../../src/wire/change.ts";
import type { Database } from "../../../src/core/database_interface.ts";
import { LARGE_BUFFER_BYTES } from "../../../src/runtime/buffer_collector.ts";
import { openDatabase } from "../../../src/sqlite/driver/connection.ts";
import { EntryReader } from "../../../src/sqlite/changelog/entry_reader.ts";
import { OP_BEFORE_IMAGE } from "../../../src/sqlite/changelog/update_classifier.ts";
import { Random } from "../../harness/runner/random.ts";
import { tempFolder } from "../../harness/runner/tmp.ts";

const ENTRIES = 4_000;
/**
 * Hex byte sequences, including NUL, Latin-1, surrogates, overlong and truncated UTF-8, U+FFFD and a byte order mark.
 */
const TEXT_FRAGMENTS = [
  "61",
  "7a7a",
  "00",
  "c3a9",
  "e9",
  "eda080",
  "edb080",
  "f09f9880",
  "ff",
  "efbfbd",
  "efbbbf",
  "c080",
  "e282",
];

function toComparable(value: SqlValue): unknown {
  if (value instanceof SqlText) return ["text", Buffer.from(value.bytes).toString("hex")];
  if (value instanceof Uint8Array) return ["blob", Buffer.from(value).toString("hex")];
  return value;
}

for (const encoding of ["UTF-8", "UTF-16le"]) {
  test(`reads entries byte for byte, whatever text they contain (${encoding})`, async () => {
    await using folder = await tempFolder();
    const app = new DatabaseSync(folder.file("a.db"));
    app.exec(`PRAGMA encoding = '${encoding}'; CREATE TABLE log(seq INTEGER PRIMARY KEY, op, stamp, a, b)`);
    const random = new Random(1);
    const expectedValues: unknown[][] = [];
    app.exec("BEGIN");
    for (let seq = 1; seq <= ENTRIES; seq++) {
      const values = [0, 1].map((): [sql: string, wanted: unknown] => {
        if (encoding === "UTF-8" && random.below(4) > 0) {
          const count = random.below(10) === 0 ? 40 : random.below(4);
          const hex = Array.from({ length: count }, () => random.pick(TEXT_FRAGMENTS)).join("");
          return random.below(8) === 0 ? [`x'${hex}'`, ["blob", hex]] : [`CAST(x'${hex}' AS TEXT)`, ["text", hex]];
        }
        const [sql, value] = random.pick(
          [["NULL", null], ["7", 7n], ["-0.5", -0.5], ["'é'", ["text", "c3a9"]]] as const,
        );
        return [sql, value];
      });
      app.exec(`INSERT INTO log VALUES (${seq}, 1, ${seq * 3}, ${values.map(([sql]) => sql).join(", ")})`);
      expectedValues.push(values.map(([, value]) => value));
    }
    app.exec("COMMIT");
    const db = openDatabase(folder.file("a.db"));
    const reader = new EntryReader(db, "log", ["l.a", "l.b"], encoding as "UTF-8");
    // Start with small ranges, so that the reader discovers gradually which columns contain text.
    const entries = [[0, 2, 10], [2, 50, 48], [50, ENTRIES, ENTRIES]].flatMap(([after, to, limit]) =>
      reader.read(after!, to!, limit!)
    );
    assert.deepEqual(entries.map(({ values }) => values.map(toComparable)), expectedValues);
    assert.deepEqual(entries.at(-1), { ...entries.at(-1), seq: ENTRIES, op: 1, stamp: BigInt(ENTRIES * 3) });
    db.close();
    app.close();
  });
}

test("reads all values after a lock interrupts the read that first found text in a column", async () => {
  await using folder = await tempFolder();
  const db = openDatabase(folder.file("a.db"));
  db.exec("CREATE TABLE log(seq INTEGER PRIMARY KEY, op, stamp, a, b)");
  db.exec("INSERT INTO log VALUES (1, 1, 1, 'a', 'x'), (2, 1, 2, 7, CAST(x'610062' AS TEXT)), (3, 1, 3, 7, 'b')");
  let locked = false;
  const prepare = (sql: string) => {
    if (locked) throw new Error("database is locked");
    return db.prepare(sql);
  };
  const reader = new EntryReader(
    { ...db, prepare, function: db.function.bind(db) } as Database,
    "log",
    ["l.a", "l.b"],
    "UTF-8",
  );
  const read = () => reader.read(0, 3, 3).map(({ values }) => values.map(toComparable));
  reader.read(2, 3, 1);
  locked = true;
  // This range has a column's first text value, and a value that needs another statement to be reread as bytes.
  assert.throws(read, /locked/);
  locked = false;
  assert.deepEqual(read(), [[["text", "61"], ["text", "78"]], [7n, ["text", "610062"]], [7n, ["text", "62"]]]);
  db.close();
});

test("reads an entry with a large value alone, and asks before it loads that", () => {
  using db = openDatabase(":memory:");
  const large = `zeroblob(${LARGE_BUFFER_BYTES})`;
  db.exec(`CREATE TABLE log(seq INTEGER PRIMARY KEY, op, stamp, a, b);
    INSERT INTO log VALUES (1, 1, 1, 'a', NULL), (2, 1, 2, 'bc', ${large}), (3, 0, 0, ${large}, NULL),
      (4, 1, 4, CAST(${large} AS TEXT), NULL), (5, 1, 5, 7, 8)`);
  const reader = new EntryReader(db, "log", ["l.a", "l.b"], "UTF-8");
  const checked: number[][] = [];
  const readAfter = (after: number) => {
    const { entries, isCut } = reader.readSome(after, 5, 10, (seq, bytes) => checked.push([seq, bytes]));
    return [entries.map(({ seq }) => seq), isCut];
  };
  assert.deepEqual([0, 1, 2, 4].map(readAfter), [[[1], true], [[2], true], [[4], true], [[5], false]]);
  assert.deepEqual(checked, [[2, LARGE_BUFFER_BYTES + 2], [4, LARGE_BUFFER_BYTES]]);
  assert.deepEqual(reader.read(0, 5, 10).map(({ seq }) => seq), [1, 2, 4, 5]);
  assert.deepEqual(reader.read(0, 5, 2).map(({ seq }) => seq), [1, 2]);
});

test("finds large text and blobs in a column with REAL affinity", () => {
  using db = openDatabase(":memory:");
  const large = `zeroblob(${LARGE_BUFFER_BYTES})`;
  db.exec(`CREATE TABLE log(seq INTEGER PRIMARY KEY, op, stamp, a);
    INSERT INTO log VALUES (1, 1, 1, 0.1), (2, 1, 2, NULL), (3, 1, 3, ${large}), (4, 1, 4, CAST(${large} AS TEXT))`);
  const reader = new EntryReader(db, "log", ["l.a"], "UTF-8", ["R"]);
  const checked: number[] = [];
  const readAfter = (after: number) => reader.readSome(after, 4, 10, (seq) => checked.push(seq)).entries;
  assert.deepEqual(readAfter(0).map(({ values }) => values), [[0.1], [null]]);
  assert.deepEqual([2, 3].map((after) => readAfter(after).map(({ seq }) => seq)), [[3], [4]]);
  assert.deepEqual(checked, [3, 4]);
});

test("an update shares only the large values that it has not changed with its before-image", () => {
  using db = openDatabase(":memory:");
  const large = (last: string) => `CAST(zeroblob(${LARGE_BUFFER_BYTES}) || '${last}' AS BLOB)`;
  const text = (last: string) => `CAST(${large(last)} AS TEXT)`;
  db.exec(`CREATE TABLE log(seq INTEGER PRIMARY KEY, op, stamp, blob, text, changed COLLATE NOCASE, retyped, small);
    INSERT INTO log VALUES
      (1, ${OP_BEFORE_IMAGE}, 1, ${large("a")}, ${text("b")}, ${text("c")}, ${large("d")}, 1),
      (2, 2, 2, ${large("a")}, ${text("b")}, ${text("C")}, ${text("d")}, 2),
      (3, 2, 3, ${large("a")}, NULL, NULL, NULL, 3)`);
  const reader = new EntryReader(db, "log", ["l.blob", "l.text", "l.changed", "l.retyped", "l.small"], "UTF-8");
  const { entries: [before, update, ...others] } = reader.readSome(0, 3, 1);
  assert.deepEqual(others, []);
  const isShared = update!.values.map((value, column) => value === before!.values[column]);
  assert.deepEqual(isShared, [true, true, false, false, false]);
  assert.deepEqual([update], reader.readSome(1, 3, 1).entries);
  assert.deepEqual(reader.readSome(0, 1, 9).entries, [before]);
  assert.deepEqual(reader.read(0, 3, 1), [before]);
});
