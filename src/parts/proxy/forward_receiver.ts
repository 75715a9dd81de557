/** Runs a request that another node has forwarded, under the ticket that it names. */
import type { AutoRoutes } from "./auto_routes.ts";
import type { ProxyContext } from "./context.ts";
import { type Client, Exchange, formatError } from "./exchange.ts";
import { HttpError, readRequestHead } from "./http.ts";
import { acquire, OPTIONAL_WAIT_MS, runWrite } from "./writes.ts";

/** A body that takes longer must not delay other nodes. Its request takes a turn once it is complete. */
const MAX_TRANSFER_HOLD_MS = 2_000;

/**
 * Returns false if the request was not started and has no response, so that its sender may try elsewhere.
 * @param fail reports an error to the client
 */
export async function serveForwarded(
  context: ProxyContext,
  client: Client,
  ticket: number,
  fail: (exchange: Exchange, error: unknown) => Promise<void>,
  autoRoutes: AutoRoutes | undefined,
): Promise<boolean> {
  let exchange: Exchange | undefined;
  try {
    const request = await readRequestHead(client.connection);
    if (request === undefined) return false;
    exchange = new Exchange(client, request);
    exchange.learnedRoute = autoRoutes?.find(request);
    const bodyBytes = typeof request.framing === "number" ? request.framing : context.settings.maxBodyBytes;
    // The lease comes first, because it would otherwise move on during the transfer of the body.
    const first = await acquire(context, { ticket, bodyBytes }, true, exchange.learnedRoute && OPTIONAL_WAIT_MS);
    if (first === undefined) return false;
    let released: Promise<unknown> | undefined;
    // Nothing was written, so the confirmation does not matter.
    const release = () => released ??= Promise.allSettled([first.release(AbortSignal.abort())]);
    const timer = setTimeout(release, Math.min(MAX_TRANSFER_HOLD_MS, context.settings.maxHoldMs / 4));
    try {
      if (request.framing !== 0) await exchange.receiveBody(context.space, context.settings.maxBodyBytes);
    } catch (error) {
      await release();
      await fail(exchange, error);
      return true;
    } finally {
      clearTimeout(timer);
    }
    const hold = released === undefined ? first : await acquire(context, { bodyBytes }, true);
    if (hold === undefined) return false;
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
