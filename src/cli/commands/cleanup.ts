/** `marmot cleanup`: removes Marmot's tables and triggers from a database. */
import { errorMessage, MarmotError } from "../../core/errors.ts";
import { cleanUp, type CleanUpOptions, describeSettings } from "../../node/admin/cleanup.ts";
import type { CommandContext } from "./context.ts";
import type { Report } from "./output.ts";

export async function cleanup({ dbPath }: CommandContext, request: Omit<CleanUpOptions, "dbPath">): Promise<Report> {
  const settings = describeReadableSettings(dbPath);
  const { removed } = await cleanUp({ dbPath, ...request });
  const text = removed.length === 0 ? "Nothing to remove." : removed.map((name) => `Removed ${name}`).join("\n");
  const outcome = request.keepSettings
    ? "A new cluster on this database will keep these settings"
    : "These settings were removed too, so set them again if you start a new cluster on this database";
  return { text, json: { removed }, notes: settings.length === 0 ? [] : [`${outcome}: ${settings.join("; ")}.`] };
}

/** Cleanup is the last resort for damaged internal tables, so it must not depend on reading them. */
function describeReadableSettings(dbPath: string): string[] {
  try {
    return describeSettings(dbPath);
  } catch (error) {
    if (error instanceof MarmotError) throw error;
    return [`unknown, because they cannot be read (${errorMessage(error)})`];
  }
}
