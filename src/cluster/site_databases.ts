/** Defines the cluster's list of a site's databases, and opens the streams of one of them. */
import type { Broker } from "../core/broker_interface.ts";
import { EXIT, MarmotError } from "../core/errors.ts";
import { jsonKey } from "../core/registry_client.ts";

/** The names of the databases besides the main one, in whose registry the key is. */
export const DATABASES_KEY = jsonKey<readonly string[]>("databases", []);

/** Returns the broker of another database of the site. It shares the connection of `main`, which its `close` ends. */
export async function openMemberBroker(main: Broker, name: string): Promise<Broker> {
  if (main.openDatabase !== undefined) return { ...main, ...await main.openDatabase(name) };
  throw new MarmotError(`Cannot replicate ${name}: this broker supports only one database.`, EXIT.usage);
}
