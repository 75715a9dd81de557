/** Tells joining nodes about the existing files that a node has yet to store, of which the stream shows nothing. */
import type { Registry } from "../../core/broker_interface.ts";
import { jsonKey } from "../../core/registry_client.ts";

interface Import {
  readonly node: string;
  /** The number of files left, or 0 while they are being counted or confirmed. */
  readonly files: number;
}

/** In the registry of the files' database, in the order in which the imports began. */
const IMPORTS_KEY = jsonKey<readonly Import[]>("imports", []);

/** @param files undefined once the broker has all of them */
export async function announceImport(registry: Registry, node: string, files: number | undefined): Promise<void> {
  await IMPORTS_KEY.update(registry, (imports) => {
    const own = imports.find((one) => one.node === node);
    if (own?.files === files) return undefined;
    if (files === undefined) return imports.filter((one) => one !== own);
    return own === undefined ? [...imports, { node, files }] : imports.with(imports.indexOf(own), { node, files });
  });
}

/** Lists the imports that began before this node's, so that the first of several new nodes serves at once. */
export async function listEarlierImports(registry: Registry, node: string): Promise<readonly Import[]> {
  const imports = await IMPORTS_KEY.get(registry);
  const own = imports.findIndex((one) => one.node === node);
  return own < 0 ? imports : imports.slice(0, own);
}
