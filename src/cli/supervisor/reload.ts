/** `marmot reload`: makes the running node replace its application's process, and waits for the result. */
import { ChannelClient } from "../../channel/client.ts";
import { findDatabase, isRunning } from "../../state/data_directory.ts";
import type { CommandContext } from "../commands/context.ts";
import type { Report } from "../commands/output.ts";
import { reloadError } from "./restarter.ts";

export async function reload({ dbPath, runtime }: CommandContext): Promise<Report> {
  const place = findDatabase(dbPath, false);
  if (!isRunning(place)) throw reloadError("Marmot is not running on this database. Start `marmot serve` first");
  const node = new ChannelClient(place.folder, runtime.clock);
  const isReloaded = await node.call("reload", null).finally(() => node.close());
  const text = isReloaded
    ? "Reloaded the application."
    : "This node is a standby. It starts the installed release when it takes over.";
  return { text, json: {} };
}
