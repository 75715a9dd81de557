/** Names the results of the `cluster` scenario, which the benchmark page quotes. */

export const CLUSTER_VARIANTS = {
  idle: "Idle",
  bulk: "Transactions of 100",
  single: "Single rows",
} as const;
