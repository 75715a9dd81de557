/** Names the results of the `cluster` scenario, which the benchmark page quotes. */

export const CLUSTER_VARIANTS = {
  idle: "Idle",
  paced: "30 rows a second",
  pacedWithReaders: "30 rows a second, with readers",
  bulk: "Transactions of 100, with readers",
  single: "Single rows, with readers",
} as const;
