/** Merges the findings of a site's databases, so that each cause and each remedy is shown once. */
import { FAULT_ADVICE } from "../core/fault_codes.ts";
import { formatCommand } from "../core/format.ts";
import { buildFindings, type Finding, type FindingItem, type Findings, listFindingKinds } from "./findings.ts";

const DATABASE_FAULTS = [
  "replication_blocked",
  "history_forked",
  "changes_held",
  "incomplete_tables",
  "schema_rejected",
  "differing_patterns",
];
/** These concern the node or its cluster, whichever database reports them. */
const SITE_WIDE: readonly string[] = [
  ...Object.keys(FAULT_ADVICE).filter((code) => !DATABASE_FAULTS.includes(code)),
  "unmatched_patterns",
  "schema_cache",
  "proxy_settings",
  "writing_reads",
  "blocking_routes",
  "no_backup",
];

export interface DatabaseFindings extends Pick<Findings, "excluded"> {
  readonly label: string;
  readonly db: string;
  readonly findings: readonly Finding[];
}

/** Findings of one kind stay apart if each database needs its own command. */
export function mergeFindings(databases: readonly DatabaseFindings[]): Findings {
  const all = databases.flatMap(({ findings, ...database }) => findings.map((finding) => ({ ...database, finding })));
  // A lock covers the whole site, whichever of its databases the command names.
  const groups = Map.groupBy(
    all,
    ({ db, finding: { kind, remedy } }) =>
      SITE_WIDE.includes(kind) ? kind : kind + remedy.replaceAll(formatCommand("lock", db), ""),
  );
  const findings = [...groups.values()].flatMap((group) => {
    const { db, finding: { kind, remedy } } = group[0]!;
    const items = group.flatMap(({ label, finding }) => labelItems(finding, label));
    const distinct = new Map(items.map((item) => [JSON.stringify(item), item]));
    return buildFindings({ [kind]: [...distinct.values()] }, db, { remedies: { [kind]: remedy } }).findings;
  });
  const order = [...listFindingKinds("error"), ...listFindingKinds("warning")];
  findings.sort((a, b) => order.indexOf(a.kind) - order.indexOf(b.kind));
  const errors = findings.filter(({ severity }) => severity === "error").length;
  const excluded = databases.flatMap(({ label, excluded = [] }) => excluded.map((table) => `${table} (${label})`));
  return { errors, warnings: findings.length - errors, findings, ...excluded.length > 0 && { excluded } };
}

function labelItems({ kind, items, count }: Finding, label: string): readonly FindingItem[] {
  const counted: readonly FindingItem[] = items.length > 0 ? items : [{ rows: count }];
  if (SITE_WIDE.includes(kind)) return counted;
  return counted.map((item) => ({ ...item, table: item.table === undefined ? label : `${item.table} (${label})` }));
}
