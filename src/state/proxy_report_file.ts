/** Stores the proxy's latest report for `marmot status` and `marmot doctor`. */
import { join } from "node:path";
import type { ProxyStatus } from "../core/proxy_report.ts";
import { writeFileAtomic } from "../runtime/atomic_file.ts";
import { readReportFile } from "../runtime/files.ts";
import type { NodePlace } from "./data_directory.ts";

export function proxyReportPath({ folder }: NodePlace): string {
  return join(folder, "proxy.json");
}

/** Returns undefined if no proxy has used the node since its last start. */
export function readProxyReport(place: NodePlace): ProxyStatus | undefined {
  return readReportFile<ProxyStatus>(proxyReportPath(place));
}

export function writeProxyReport(place: NodePlace, status: ProxyStatus): void {
  writeFileAtomic(proxyReportPath(place), JSON.stringify(status), { sync: false });
}
