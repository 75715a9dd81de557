/** The parts of `marmot forget` that concern a site's other databases and its directories. */
import { type ListedNode, listNodes } from "../../cluster/node_directory.ts";
import { DATABASES_KEY, DIRECTORIES_KEY, openAuxiliaryBroker } from "../../cluster/site_databases.ts";
import type { Broker, Registry } from "../../core/broker_interface.ts";
import type { CommandContext } from "./context.ts";
import type { Report } from "./output.ts";
import { FILES_DATABASE } from "../../state/site_file.ts";

/** Lets nodes write without a database or a directory. Returns undefined if the site has none of that name. */
export async function forgetSitePart(registry: Registry, given: string): Promise<Report | undefined> {
  const name = await removeDatabase(registry, given) ?? await removeDirectory(registry, given);
  if (name === undefined) return undefined;
  const notes = [
    `The site no longer requires ${name}. Its files and backups are kept.`,
    "Remove it from every node's command, because a node that starts with it adds it again.",
  ];
  return { text: notes.join("\n"), json: { name, notes } };
}

async function removeDatabase(registry: Registry, given: string): Promise<string | undefined> {
  const names = await DATABASES_KEY.get(registry);
  // A database that is named after an option cannot be an operand with its dashes.
  const name = [given, `--${given}`].find((candidate) => names.includes(candidate));
  if (name === undefined) return undefined;
  if (name === FILES_DATABASE) await DIRECTORIES_KEY.set(registry, []);
  await DATABASES_KEY.update(registry, (names) => names.filter((other) => other !== name));
  return name;
}

/** The trailing slash is needed only for a directory that is named like a database. */
async function removeDirectory(registry: Registry, given: string): Promise<string | undefined> {
  const name = given.replace(/\/$/, "");
  if (!(await DIRECTORIES_KEY.get(registry)).includes(name)) return undefined;
  await DIRECTORIES_KEY.update(registry, (names) => names.filter((other) => other !== name));
  return `${name}/`;
}

/** Finds a node's entries in the node directories of the other databases, in which it has other IDs. */
export async function findAuxiliaryEntries(
  { runtime, signal }: CommandContext,
  main: Broker,
  node: Pick<ListedNode, "id">,
): Promise<{ readonly registry: Registry; readonly entry: ListedNode }[]> {
  const find = async (name: string) => {
    const broker = await openAuxiliaryBroker(main, name);
    const entries = await listNodes(broker, runtime, signal);
    return entries.filter(({ mainNode }) => mainNode === node.id).map((entry) => ({
      registry: broker.registry,
      entry,
    }));
  };
  return (await Promise.all((await DATABASES_KEY.get(main.registry)).map(find))).flat();
}
