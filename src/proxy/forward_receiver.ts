/** Runs a request that another node has forwarded, under the ticket that it names. */
import type { ProxyContext } from "./context.ts";
import { type Client, Exchange, formatError } from "./exchange.ts";
import { HttpError, readRequestHead } from "./http.ts";
import { acquire, runWrite } from "./writes.ts";

/**
 * Returns false if the request was not started and has no response, so that its sender may try elsewhere.
 * @param fail reports an error to the client
 */
export async function serveForwarded(
  context: ProxyContext,
  client: Client,
  ticket: number,
  fail: (exchange: Exchange, error: unknown) => Promise<void>,
): Promise<boolean> {
  let exchange: Exchange | undefined;
  try {
    const request = await readRequestHead(client.connection);
    if (request === undefined) return false;
    exchange = new Exchange(client, request);
    // The lease comes first, because it would otherwise move on during the transfer of a large body.
    const hold = await acquire(context, { ticket });
    if (hold === undefined) return false;
    try {
      if (request.framing !== 0) await exchange.receiveBody(context.space, context.settings.maxBodyBytes);
    } catch (error) {
      // Nothing was written, so the confirmation does not matter.
      await Promise.allSettled([hold.release(AbortSignal.abort())]);
      await fail(exchange, error);
      return true;
    }
    await runWrite(context, exchange, hold, (error) => fail(exchange!, error));
  } catch (error) {
    if (!(error instanceof HttpError)) throw error;
    if (exchange === undefined) await client.connection.write(formatError(error, false));
    else if (exchange.outcome === "rejected") return false;
    else await fail(exchange, error);
  } finally {
    await exchange?.body?.discard();
  }
  return true;
}
