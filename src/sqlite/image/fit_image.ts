/**
 * Rewrites the attached image for a receiver that keeps its own definitions of some tables. The image can then be applied
 * like any other. Columns that it lacks take the receiver's values.
 */
import type { Database } from "../../core/database_interface.ts";
import { UnsupportedSchemaError } from "../../core/errors.ts";
import { toApplicationName } from "../../core/table_filter.ts";
import type { SqlValue, TableShape } from "../../wire/change.ts";
import { COUNT_COLUMN, isCounted } from "../../wire/counted_rows.ts";
import { serializeKey } from "../../wire/row_key.ts";
import { PREFIX, type Table } from "../catalog/introspect.ts";
import { listStoredColumns } from "../catalog/keyless_tables.ts";
import { buildFillValues } from "../catalog/unique_probe.ts";
import { logName, valueColumn } from "../changelog/triggers.ts";
import { OP_BEFORE_IMAGE } from "../changelog/update_classifier.ts";
import { findRowidAlias, type TableOrigin } from "../ddl/migration_planner.ts";
import { findTableOrigins, unifyStableIds } from "../ddl/stable_ids.ts";
import type { SchemaState } from "../ddl/three_way_merge.ts";
import { fold, id, idList, includesName } from "../driver/quote.ts";
import { exactColumns, readExact, type TextEncoding } from "../driver/values.ts";
import type { InstalledState } from "../install/installed_state.ts";
import { readGaps } from "../metadata/capture_gaps.ts";
import {
  type CopiedTable,
  differsSql,
  type ImageContents,
  imageTable,
  type PatchedTable,
  selectLoggedKeysSql,
} from "./image_file.ts";
import { runConfined } from "../catalog/statement_check.ts";

/** See `Rebase`. */
interface Schemas extends Readonly<Record<"base" | "own" | "cluster" | "target", SchemaState>> {
  readonly kept: ReadonlySet<string>;
}

/** Lists a copied table's rows with captured writes in the image. A receiver's uncaptured values yield to those. */
export function exportCapturedKeys(db: Database, table: Table): void {
  if (!isCounted(table)) db.exec(`CREATE TABLE ${imageTable("updates", table.name)} AS ${selectLoggedKeysSql(table)}`);
}

/** Returns the serialized keys, or undefined for a snapshot and for an image of version 0.9. */
export function readCapturedKeys(db: Database, table: string, encoding: TextEncoding): Set<string> | undefined {
  const key = db.prepare("SELECT name FROM pragma_table_info(?, 'image')").all(`${PREFIX}updates_${table}`).map(String);
  if (key.length === 0) return undefined;
  const rows = db.prepare(`SELECT ${exactColumns(key.map(id))} FROM ${imageTable("updates", table)}`).all();
  return new Set(rows.map((row) => serializeKey(readExact(row, 0, key.length, encoding), [])));
}

export interface FittedImage extends CopiedTable {
  /** The columns that only the receiver has. */
  readonly added?: readonly string[];
}

/** The cluster's values in columns that the receiver has dropped. Each row begins with its key. */
export interface DroppedValues extends Pick<TableShape, "table" | "columns" | "key"> {
  readonly readRows: () => Iterable<SqlValue[]>;
}

const logged = (column: string) => id(valueColumn(column));
const former = (column: string) => id(`former_${column}`);

/** @throws UnsupportedSchemaError if the rows of a table cannot be matched with the receiver's */
export function fitImage<T extends ImageContents>(
  db: Database,
  { captured, schema }: InstalledState,
  contents: T,
  { base, own, cluster, target, kept }: Schemas,
): { contents: T; tables: FittedTable[]; dropped: DroppedValues[] } {
  const ownOrigins = findTableOrigins(own.names, target.names, {});
  const origins = findTableOrigins(unifyStableIds(cluster.names, target.names, base.names), target.names, {});
  const tables = [...origins].filter(([name]) => kept.has(name)).flatMap(([name, origin]) => {
    const image = [...contents.copied, ...contents.patched].find((one) => fold(one.name) === origin.table);
    const local = captured.get(ownOrigins.get(name)?.table ?? name);
    return image && local ? new FittedTable(db, name, local, image, origin, contents.affinities) : [];
  });
  // Two tables may have swapped their names.
  for (const table of tables) table.convert(target);
  const dropped = tables.flatMap((table) => table.saveDroppedValues(schema.encoding));
  const images = tables.map((table) => table.replaceImage());
  const isUnchanged = ({ name }: CopiedTable) => !kept.has(fold(toApplicationName(name)));
  const copied = [...contents.copied.filter(isUnchanged), ...images.filter((image) => !isPatch(image))];
  const patched = [...contents.patched.filter(isUnchanged), ...images.filter(isPatch)];
  const shadows = contents.shadows?.filter(({ name }) => !kept.has(fold(name.slice(0, name.lastIndexOf("_")))));
  const affinities = contents.affinities.filter(([, table]) => !kept.has(table));
  return { contents: { ...contents, copied, patched, shadows, affinities }, tables, dropped };
}

/** Returns true if the image has another value in a column than the local row. Without a key, any row counts. */
export function hasOtherValues(db: Database, table: Table, image: CopiedTable, column: string): boolean {
  const [key, value, local] = [isCounted(table) ? [] : table.key, id(column), `main.${id(table.name)}`];
  const parts = isPatch(image) && image.updated.includes(column) ? ["rows", "updates"] as const : ["rows"] as const;
  const filter = key.length === 0
    ? `EXCEPT SELECT ${value} FROM ${local}`
    : `JOIN ${local} AS t USING (${idList(key)}) WHERE t.${value} IS NOT i.${value}`;
  return [...key, column].every((one) => includesName(image.columns, one)) &&
    parts.some((part) => db.prepare(`SELECT i.${value} FROM ${imageTable(part, image.name)} AS i ${filter}`).get());
}

function isPatch(image: CopiedTable): image is PatchedTable {
  return "updated" in image;
}

export class FittedTable {
  private rowid: string | undefined;
  private columns: readonly string[] = [];
  /** The columns that only the receiver has. */
  private added: readonly string[] = [];

  constructor(
    private readonly db: Database,
    readonly name: string,
    private readonly local: Table,
    private readonly image: CopiedTable,
    readonly origin: TableOrigin,
    private readonly affinities: ImageContents["affinities"],
  ) {}

  /** Returns true if the image has a local column with the same affinity. */
  hasSameType(column: string): boolean {
    const { local, origin: { table, columns } } = this;
    const history = this.affinities.find((row) => row[1] === table && row[2] === columns.get(fold(column)))?.[0] ?? "";
    return column === this.rowid || history.endsWith(local.affinities[local.columns.indexOf(column)]!);
  }

  /** Returns SQL for the image's value of a column, in the row aliased `i`. */
  private findSource(column: string, among = this.image.columns): string | undefined {
    const name = column === this.rowid ? column : this.origin.columns.get(fold(column));
    const source = among.find((one) => fold(one) === name);
    return source && `i.${id(source)}`;
  }

  private nameScratch(part: string): string {
    return `image.${id(`marmot_${part}_${this.name}`)}`;
  }

  convert(target: SchemaState): void {
    const { db, local, image } = this;
    db.exec(`CREATE TABLE ${this.nameScratch("source")} AS SELECT * FROM ${imageTable("rows", image.name)}`);
    this.convertRows(target);
    if (!isPatch(image)) return;
    this.renameColumns("deletes", local.key);
    this.renameColumns("updates", [...local.key, ...this.listUpdated(image)]);
  }

  /** Call it after local rows have been renumbered, because the image's rows then match other ones. */
  convertAgain(target: SchemaState): void {
    this.db.exec(`DROP TABLE ${this.nameScratch("wanted")}; DROP TABLE ${this.nameScratch("rows")}`);
    this.convertRows(target);
    this.replaceImage();
  }

  /** Passes the rows through a table with the new constraints. A row that violates them keeps its local version. */
  private convertRows(target: SchemaState): void {
    const { db, name, local, image } = this;
    for (const { sql } of target.objects.filter(({ table }) => fold(table) === name)) {
      const inImage = sql.replace(/^CREATE (TABLE|UNIQUE INDEX) /, "$&image.");
      if (inImage !== sql) runConfined(db, inImage);
    }
    const info = db.prepare(`SELECT name, "notnull" FROM pragma_table_info(?, 'image')`).all(name);
    this.rowid = findRowidAlias({ db }, local.name);
    if (this.rowid !== undefined && image.columns.includes(this.rowid)) info.push([this.rowid, 0n]);
    this.columns = info.map(([column]) => String(column));
    // SQLite renames such a column in a subquery and in CREATE TABLE AS.
    const reserved = this.columns.find((column) => ["true", "false"].includes(fold(column)));
    if (reserved) throw new UnsupportedSchemaError(`table ${local.name} differs, and has a column named ${reserved}`);
    this.added = this.columns.filter((column) => this.findSource(column) === undefined);
    const fills = buildFillValues(local, () => false);
    const listValues = (prefersLocal: boolean) =>
      this.columns.map((column, i) => {
        const [source, index] = [this.findSource(column), local.columns.map(fold).indexOf(fold(column))];
        if (index < 0) return source ?? "NULL";
        const own = `iif(t.marmot_found, t.${id(column)}, ${fills.sql[fills.columns.indexOf(index)] ?? "NULL"})`;
        return source === undefined || prefersLocal ? own : info[i]![1] ? `ifnull(${source}, ${own})` : source;
      });
    const [checked, wanted, columns] = [`image.${id(name)}`, this.nameScratch("wanted"), idList(this.columns)];
    const pairs = this.joinRows();
    db.exec(`CREATE TABLE ${wanted} AS SELECT ${columns} FROM ${checked};
      INSERT INTO ${wanted} SELECT ${listValues(false)} FROM ${pairs} ORDER BY t.marmot_found DESC;
      INSERT OR IGNORE INTO ${checked}(${columns}) SELECT * FROM ${wanted}`);
    const localRows = `SELECT ${listValues(true)} FROM ${pairs} WHERE t.marmot_found`;
    if (!isCounted(local)) db.exec(`INSERT OR IGNORE INTO ${checked}(${columns}) ${localRows}`);
    db.exec(`CREATE TABLE ${this.nameScratch("rows")} AS SELECT ${columns} FROM ${checked}; DROP TABLE ${checked}`);
  }

  /** Returns SQL that joins each row of the image (`i`) with the local row (`t`) that has its key. */
  private joinRows(): string {
    const { local, image } = this;
    const key = local.key.filter((column) => !isCounted(local) || this.hasSameType(column));
    const hasSameKind = !isPatch(image) || (!isCounted(local) && image.key.length === key.length);
    const grouping = isCounted(local) ? `GROUP BY ${idList(key)}` : "";
    const rows = `(SELECT ${idList(listStoredColumns(local))}, 1 AS marmot_found FROM main.${
      id(local.name)
    } ${grouping})`;
    const isSameRow = key.map((column) => `t.${id(column)} IS +${this.findSource(column)}`).join(" AND ");
    const pairs = `${this.nameScratch("source")} AS i LEFT JOIN ${rows} AS t ON ${isSameRow}`;
    // Without a key, converting a column changes the identity of every row.
    const isConverted = () =>
      isCounted(local) && readGaps(this.db).some(({ table }) => table === fold(local.name)) &&
      this.db.prepare(`SELECT max(t.marmot_found NOTNULL) FROM ${pairs}`).get()![0] === 0n;
    if (hasSameKind && key.length > 0 && key.every((column) => this.hasSameType(column)) && !isConverted()) {
      return pairs;
    }
    throw new UnsupportedSchemaError(`the rows of table ${local.name} have other keys on this node`);
  }

  /** Saves those that the receiver may not have seen: the captured writes of an image, or all rows of a snapshot. */
  saveDroppedValues(encoding: TextEncoding): DroppedValues[] {
    const { db, name, image, local, origin } = this;
    const key = local.key.filter((column) => this.findSource(column) !== undefined);
    const declared = this.affinities.filter(([, table]) => table === origin.table).map(([, , column]) => column);
    // A dropped column may have had one of the rowid's names.
    const rowids = [local.rowid, this.rowid].filter((one) => one && (key.includes(one) || !declared.includes(one)));
    const kept = new Set([...origin.columns.values(), ...rowids]);
    const save = (part: "rows" | "updates", among: readonly string[]) => {
      const dropped = among.filter((column) => !kept.has(fold(column)));
      if (dropped.length === 0) return [];
      const written = isPatch(image) ? undefined : readCapturedKeys(db, origin.table, encoding);
      const values = [...key.map((column) => this.findSource(column)!), ...dropped.map(id)];
      const hasValue = dropped.map((column) => `${id(column)} NOTNULL`).join(" OR ");
      const [saved, columns] = [this.nameScratch(`dropped_${part}`), values.map((_, i) => `c${i}`)];
      db.exec(`CREATE TABLE ${saved}(${columns});
        INSERT INTO ${saved} SELECT ${values} FROM ${imageTable(part, image.name)} AS i WHERE ${hasValue}`);
      const readRows = () =>
        Iterator.from(db.prepare(`SELECT ${exactColumns(columns)} FROM ${saved}`).iterate())
          .map((row) => readExact(row, 0, values.length, encoding))
          .filter((row) => written?.has(serializeKey(row.slice(0, key.length), [])) !== false);
      return [{ table: name, columns: [...key, ...dropped], key: [...key.keys()], readRows }];
    };
    return [...save("rows", image.columns), ...save("updates", isPatch(image) ? image.updated : [])];
  }

  private listUpdated({ updated }: PatchedTable): string[] {
    return this.columns.filter((column) => this.findSource(column, updated) !== undefined);
  }

  private renameColumns(part: "deletes" | "updates", columns: readonly string[]): void {
    const values = columns.map((column) => `${this.findSource(column)} AS ${id(column)}`);
    const rows = imageTable(part, this.image.name);
    this.db.exec(`CREATE TABLE ${this.nameScratch(part)} AS SELECT ${values} FROM ${rows} AS i`);
  }

  replaceImage(): FittedImage {
    const { db, name, image, columns, local: { key } } = this;
    for (const part of isPatch(image) ? ["rows", "deletes", "updates"] as const : ["rows"] as const) {
      const table = imageTable(part, name);
      db.exec(`DROP TABLE IF EXISTS ${table}; CREATE TABLE ${table} AS SELECT * FROM ${this.nameScratch(part)}`);
    }
    const patch = isPatch(image) ? { key, updated: this.listUpdated(image) } : {};
    const renamed = fold(image.name) === name ? {} : { name: this.local.name, deletedKey: undefined };
    return { ...image, ...patch, ...renamed, columns, added: this.added };
  }

  /** Takes the updates of the added columns out of the change log, because the image now seems to contain them. */
  takeEntries({ names }: InstalledState): void {
    const { db, local: { name, columns, key } } = this;
    if (this.added.length === 0 || isCounted(this.local)) return;
    const log = `main.${id(logName(name))}`;
    const backfills = names.getBackfillLimits(fold(name));
    const isLogged = (column: string) => `e.seq > ${backfills.get(fold(column)) ?? 0}`;
    const differs = (column: string) => differsSql([`b.${logged(column)}`], [`e.${logged(column)}`]);
    const writesAnother = `1 IN (${columns.map((column) => `${isLogged(column)} AND ${differs(column)}`)})`;
    // Every entry of older triggers shows the column's last value. Keep only the changes that `ValueMerge` counts.
    const values = this.added.map((column) => {
      const rank = `row_number() OVER (PARTITION BY ${key.map((one) => `e.${logged(one)}`)}
        ORDER BY ${isLogged(column)}, ${writesAnother})`;
      const isChange = `${isLogged(column)} OR NOT ${writesAnother} OR ${rank} = 1`;
      return `iif(${isChange}, b.${logged(column)}, e.${logged(column)}) AS ${former(column)}`;
    });
    db.exec(`CREATE TABLE ${this.nameScratch("entries")} AS SELECT ${["e.*", ...values]} FROM ${log} AS b, ${log} AS e
      WHERE b.op = ${OP_BEFORE_IMAGE} AND e.seq = b.seq + 1 AND 1 IN (${this.added.map(differs)})`);
    db.exec(`UPDATE ${log} AS b SET ${this.added.map((column) => `${logged(column)} = e.${logged(column)}`)}
      FROM ${this.nameScratch("entries")} AS e WHERE b.seq = e.seq - 1`);
  }

  /** Logs those updates again, so that they survive if another node publishes the same columns first. */
  restoreEntries({ name, columns, key }: Table): void {
    const { db, added, local } = this;
    if (String(key) !== String(local.key) || isCounted(local) || added.length === 0) return;
    const values = columns.map((column) =>
      added.includes(column) ? `iif(marmot_is_after, e.${logged(column)}, e.${former(column)})` : `t.${id(column)}`
    );
    const isSameRow = key.map((column) => `t.${id(column)} = +e.${logged(column)}`).join(" AND ");
    const isChange = differsSql(added.map((one) => `e.${former(one)}`), added.map((one) => `e.${logged(one)}`));
    db.exec(`INSERT INTO main.${id(logName(name))}(op, ${columns.map(logged)})
      SELECT iif(marmot_is_after, e.op, ${OP_BEFORE_IMAGE}), ${values}
      FROM ${this.nameScratch("entries")} AS e CROSS JOIN main.${id(name)} AS t ON ${isSameRow}
      CROSS JOIN (SELECT 0 AS marmot_is_after UNION SELECT 1) WHERE ${isChange} ORDER BY e.seq, marmot_is_after`);
  }

  /** Returns the cluster's rows that violate the constraints of the resulting table. */
  readMisfits({ columns }: Table, { schema: { encoding } }: InstalledState): SqlValue[][] {
    const values = columns.map((column) => column === COUNT_COLUMN ? "1" : id(column));
    const rows = `SELECT * FROM ${this.nameScratch("wanted")} EXCEPT SELECT * FROM ${this.nameScratch("rows")}`;
    return this.db.prepare(`SELECT ${exactColumns(values)} FROM (${rows})`).all()
      .map((row) => readExact(row, 0, columns.length, encoding));
  }
}
