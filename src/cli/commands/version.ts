/** What `marmot --version` says. */
import { versions } from "node:process";
import { NATS_SERVER_VERSION } from "../../broker/server/find_binary.ts";
import { embeddedNatsServer } from "../../broker/server/bundled_binary.ts";
import { sqliteVersion } from "../../sqlite/driver/connection.ts";
import { VERSION } from "../../core/version.ts";

export function versionText(): string {
  // Deno and Bun name a Node, too: the one they are like
  const runtime = (["deno", "bun", "node"] as const).find((name) => versions[name] !== undefined) ?? "node";
  const embedded = embeddedNatsServer();
  return [
    `marmot ${VERSION}`,
    `${runtime} ${versions[runtime]}`,
    `SQLite ${sqliteVersion()}`,
    embedded === undefined
      ? `nats-server ${NATS_SERVER_VERSION} (the one it is made for)`
      : `nats-server ${embedded.version} (inside)`,
  ].join("\n");
}
