/**
 * Loads the optional parts. The sidecar reaches them only through these functions, so that their callers are the points
 * at which a part attaches. See docs/internals/architecture.md.
 */
export type { Proxy } from "../parts/proxy/thread.ts";

export const loadSite = once(() => import("../parts/site/part.ts"));
export const loadUploads = once(() => import("../parts/uploads/part.ts"));
export const loadProxy = once(() => import("../parts/proxy/part.ts"));
export const loadBackup = once(() => import("../parts/backup/part.ts"));

/** A repeated import may look for the file again, which an upgrade may have removed. */
function once<Part>(load: () => Promise<Part>): () => Promise<Part> {
  let part: Promise<Part> | undefined;
  return () => part ??= load();
}
