/** Lets `await using` close a connection. The disposal that nats.js provides would drain it instead. */

export function disconnectOnExit(connection: { close(): Promise<void> } | undefined): AsyncDisposable {
  return { [Symbol.asyncDispose]: async () => await connection?.close() };
}
