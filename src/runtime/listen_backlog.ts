/**
 * Defines the `backlog` of every `node:net` server. Deno 2.6 counts all connections that a server has ever accepted
 * against it, and then accepts no more, by default after 513. This is the largest value that its rounding to a power of
 * two allows. Other runtimes pass the value to the system, which lowers it to its own limit.
 */
export const LISTEN_BACKLOG = 2 ** 30;
