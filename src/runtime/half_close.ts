/** Closes the sending side of a socket, on every supported runtime. */

interface Socket {
  readonly _handle?: Record<symbol, { closeWrite?(): Promise<void> } | undefined> | null;
  end(): unknown;
  destroy(error: Error): unknown;
}

/**
 * Call it once, while no write is in flight. On Deno 2.6, `end` closes both directions, which looks as if the peer had
 * finished too. That version keeps its own connection in an undocumented field.
 */
export function halfClose(socket: Socket): void {
  const handle = socket._handle ?? {};
  const field = Object.getOwnPropertySymbols(handle).find(({ description }) => description === "kStreamBaseField");
  const native = field && handle[field];
  if (native?.closeWrite === undefined) socket.end();
  else native.closeWrite().catch((error) => socket.destroy(error));
}
