/** Streams the body of a node:http response no faster than the client reads it. */
import { once } from "node:events";
import type { ServerResponse } from "node:http";

/** Deno 2.6 sends a response from this undocumented stream. It buffers without limit, and `write` never returns false. */
type WithWebStream = ServerResponse & { _readable?: unknown };

/** Sends the pieces and ends the response. Stops or rejects if the client disconnects. */
export async function streamResponse(response: WithWebStream, pieces: AsyncIterable<string>): Promise<void> {
  if (response._readable instanceof ReadableStream) {
    const { readable, writable } = new TransformStream<Uint8Array, Uint8Array>();
    const writer = writable.getWriter();
    response._readable = readable;
    // The first write sends the headers and starts to read the stream.
    response.write("");
    try {
      for await (const piece of pieces) await writer.write(new TextEncoder().encode(piece));
    } catch (error) {
      await writer.abort(error);
      throw error;
    }
    await writer.close();
  } else {
    for await (const piece of pieces) {
      if (response.destroyed) return;
      if (!response.write(piece)) await waitForDrain(response);
    }
  }
  response.end();
}

/** Waits until the response's buffer has drained or the connection has closed. */
async function waitForDrain(response: ServerResponse): Promise<void> {
  const done = new AbortController();
  await Promise.race(["drain", "close"].map((event) => once(response, event, done)));
  done.abort();
}
