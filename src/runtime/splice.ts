/** Forwards bytes between two connections, on every supported runtime. */
import type { Duplex } from "node:stream";

/**
 * Copies each connection's input to the other at the pace of its reader. When either one ends or fails, closes both.
 * The caller must listen for their `error` events. Worker threads receive this function as source text, so it must not
 * refer to module scope.
 *
 * Do not replace it with `pipe`, and do not call `pause` on a socket. On Deno 2.6, `pause` and `resume` in quick
 * succession start a second read into the buffer that the first is still using, which corrupts the data. `pipe` does
 * that whenever the reader is slower than the writer.
 */
export function splice(first: Duplex, second: Duplex): void {
  const copy = async (source: Duplex, target: Duplex) => {
    for await (const chunk of source) {
      await new Promise<void>((resolve, reject) => target.write(chunk, (error) => error ? reject(error) : resolve()));
    }
  };
  const close = () => [first, second].forEach((connection) => connection.destroy());
  // The peers learn of a failure from the closed connections, and reconnect.
  Promise.race([copy(first, second), copy(second, first)]).then(close, close);
}
