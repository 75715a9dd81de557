/** Gives a directory a short name, because the path of a socket is limited to about 100 bytes. */
import { closeSync, mkdtempSync, openSync, symlinkSync } from "node:fs";
import { resolve } from "node:path";
import { rmSync } from "./file_entries.ts";
import { loadCLibrary, O_CLOEXEC } from "./libc.ts";

/** For Linux. The path is valid in this process until it is disposed. */
export function openShortPath(folder: string): Disposable & { readonly path: string } {
  const libc = loadCLibrary();
  // On Deno 2.6, `openSync` returns a number of its own instead of the system's descriptor.
  const native = libc?.open(new TextEncoder().encode(`${folder}\0`), O_CLOEXEC) ?? -1;
  const descriptor = native >= 0 ? native : openSync(folder, "r");
  return {
    path: `/proc/self/fd/${descriptor}`,
    [Symbol.dispose]: () => native >= 0 ? void libc!.close(descriptor) : closeSync(descriptor),
  };
}

/** For systems without /proc. The link is in a private directory under /tmp, because TMPDIR can itself be too long. */
export function linkShortPath(folder: string): Disposable & { readonly path: string } {
  const parent = mkdtempSync("/tmp/marmot-");
  const path = `${parent}/data`;
  symlinkSync(resolve(folder), path);
  return { path, [Symbol.dispose]: () => rmSync(parent, { recursive: true, force: true }) };
}
