/** Formats the output of `marmot --version`, which `marmot diagnose` also includes in its report. */
import { versions } from "node:process";
import { NATS_SERVER_VERSION } from "../../broker/server/find_binary.ts";
import { findBundledNatsServer } from "../../broker/server/bundled_binary.ts";
import { sqliteVersion } from "../../sqlite/driver/connection.ts";
import { VERSION } from "../../core/version.ts";
import type { Report } from "./output.ts";

export function reportVersions(): Report {
  // Check Node last, because Deno and Bun also report the Node version that they are compatible with.
  const runtime = (["deno", "bun", "node"] as const).find((name) => versions[name] !== undefined) ?? "node";
  const embedded = findBundledNatsServer();
  const text = [
    `marmot ${VERSION}`,
    `${runtime} ${versions[runtime]}`,
    `SQLite ${sqliteVersion()}`,
    embedded === undefined
      ? `nats-server ${NATS_SERVER_VERSION} (the one it is made for)`
      : `nats-server ${embedded.version} (inside)`,
  ].join("\n");
  const json = {
    marmot: VERSION,
    runtime: { name: runtime, version: versions[runtime] },
    sqlite: sqliteVersion(),
    natsServer: { version: embedded?.version ?? NATS_SERVER_VERSION, bundled: embedded !== undefined },
  };
  return { text, json };
}
