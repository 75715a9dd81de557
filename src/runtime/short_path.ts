/** Gives a directory a short name on Linux, because the path of a socket is limited to about 100 bytes. */
import { closeSync, openSync } from "node:fs";
import { loadCLibrary, O_CLOEXEC } from "./libc.ts";

/** The path is valid in this process until it is disposed. */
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
