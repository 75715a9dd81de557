/**
 * With local schemas, warns that another node's migration has written rows. They replicate without its schema and its
 * history, so the application on this node may skip the migration, or convert the same rows again.
 */
import type { Registry } from "../core/broker_interface.ts";
import { formatCommand } from "../core/format.ts";
import { jsonKey, supportsWatch } from "../core/registry_client.ts";
import { CHANGED_PATHS_TABLE } from "../core/table_filter.ts";
import { runTask, type WakeSource } from "../core/task_runner.ts";
import { computeMigrationDigest } from "../sqlite/copy/content_digest.ts";
import { readUserVersion } from "../sqlite/ddl/user_version.ts";
import { withDatabase } from "../state/data_directory.ts";
import type { RunningContext } from "./context.ts";

/** The states through which the nodes have migrated, in the order in which the first node reached each. */
const STATES_KEY = jsonKey<readonly MigratedState[]>("local-migrations", []);
const MAX_STATES = 50;
const THROTTLE_MS = 1_000;
const RETRY_MS = 100;

interface MigratedState {
  readonly digest: string;
  /** True if rows were published with it. They may also be ordinary writes. */
  readonly hasRows: boolean;
}

/** Announces this node's migrations and follows those of the others, until the signal is aborted. */
export async function monitorLocalMigrations(registry: Registry, context: RunningContext): Promise<void> {
  // The database of --files has a `user_version`, but no application.
  const holdsUploads = context.replication().engine.installed.schema.tables.has(CHANGED_PATHS_TABLE);
  if (holdsUploads || !supportsWatch(registry)) return;
  const { place: { dbPath }, problems, activity } = context;
  let own: { readonly mark: string; readonly digest: string } | undefined;
  let reported: string | undefined;
  let notifications = 0;
  let checked = { notifications, scansWithChanges: 0 };
  const announcements: WakeSource = (wake) =>
    STATES_KEY.watch(registry, () => {
      notifications++;
      wake();
    });
  const run = async () => {
    const { schema, migrations, captureScheduler: { isScanned, scansWithChanges } } = context.replication();
    if (schema.isReplicated) return;
    if (!schema.isKnown || !migrations.allows("write") || !isScanned) return RETRY_MS;
    const mark = migrations.history.readMark() ?? "";
    const current = { notifications, scansWithChanges };
    if (mark !== own?.mark || notifications !== checked.notifications) {
      const digest = mark === own?.mark ? own.digest : readDigest(dbPath);
      const hasRows = current.scansWithChanges !== checked.scansWithChanges;
      const missed = await announceState(registry, { digest, hasRows }, digest !== own?.digest);
      if (missed !== undefined && missed !== reported) {
        problems.recordEvent("migrationRowsReceived", { remedy: `${formatCommand("schema", dbPath)} replicated` });
      }
      [own, reported] = [{ mark, digest }, missed];
    }
    checked = current;
  };
  const wakeOn = [activity, announcements];
  await runTask({ name: "compare the nodes' migrations", wakeOn, throttleMs: THROTTLE_MS, run }, context);
}

function readDigest(dbPath: string): string {
  const options = { readOnly: true, busyTimeoutMs: 0 };
  return withDatabase(dbPath, options, (db) => `${computeMigrationDigest(db)} ${readUserVersion(db)}`);
}

/** Returns the digest of the newest state that has rows and follows this node's. */
async function announceState(registry: Registry, own: MigratedState, isNew: boolean): Promise<string | undefined> {
  const isOwn = ({ digest }: MigratedState) => digest === own.digest;
  const states = await STATES_KEY.update(
    registry,
    (states) => isNew && !states.some(isOwn) ? [...states, own].slice(-MAX_STATES) : undefined,
  );
  return states.slice(states.findIndex(isOwn) + 1).findLast(({ hasRows }) => hasRows)?.digest;
}
