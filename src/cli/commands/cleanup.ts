/** `marmot cleanup`: removes Marmot's tables and triggers from a database. */
import { cleanUp, type CleanUpOptions, describeSettings } from "../../node/admin/cleanup.ts";
import type { CommandContext } from "./context.ts";
import type { Report } from "./output.ts";

export async function cleanup({ dbPath }: CommandContext, request: Omit<CleanUpOptions, "dbPath">): Promise<Report> {
  const settings = describeSettings(dbPath);
  const { removed } = await cleanUp({ dbPath, ...request });
  const text = removed.length === 0 ? "Nothing to remove." : removed.map((name) => `Removed ${name}`).join("\n");
  const outcome = request.keepSettings
    ? "A new cluster on this database will keep these settings"
    : "These settings were removed too, so set them again if you start a new cluster on this database";
  return { text, json: { removed }, notes: settings.length === 0 ? [] : [`${outcome}: ${settings.join("; ")}.`] };
}
