/** Shares the main database's broker connection among the databases of a site. */
import { openAuxiliaryBroker } from "../../cluster/site_databases.ts";
import { untilAborted } from "../../core/async.ts";
import type { Broker } from "../../core/broker_interface.ts";
import { BrokerUnreachableError } from "../../core/errors.ts";

export class SiteConnection {
  /** Set once the main node has joined its cluster. The connection then lasts until the site stops. */
  broker: Broker | undefined;

  /** Returns an auxiliary's streams and registry. Closing them leaves the connection open. */
  async open(name: string, signal: AbortSignal): Promise<Broker> {
    if (this.broker === undefined) throw new BrokerUnreachableError("The site's main database is not connected yet.");
    const broker = await untilAborted(openAuxiliaryBroker(this.broker, name), signal);
    return { ...broker, close: () => Promise.resolve() };
  }
}
