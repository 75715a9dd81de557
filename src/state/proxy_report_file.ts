/** Locates and reads the proxy's latest report, which the node stores for `marmot status` and `marmot doctor`. */
import { join } from "node:path";
import type { ProxyReport } from "../core/proxy_report.ts";
import { readIfExists } from "../runtime/files.ts";
import type { NodePlace } from "./data_directory.ts";

export function proxyReportPath({ folder }: NodePlace): string {
  return join(folder, "proxy.json");
}

/** Returns undefined if no proxy has used the node since its last start. */
export function readProxyReport(place: NodePlace): ProxyReport | undefined {
  const text = readIfExists(proxyReportPath(place));
  try {
    return text === undefined ? undefined : JSON.parse(text);
  } catch {
    // The file is not synced, so a power failure can leave it empty.
    return undefined;
  }
}
