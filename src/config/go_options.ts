/** Recognizes the flags and top-level keys that only the Go Marmot has. */

const GO_NAMES = [
  ...["node-id", "verbose", "max-log-entries", "log-replicas", "save-snapshot", "leaf-servers", "pprof"],
  ...["seq-map-path", "publish", "replicate", "scan-max-changes", "cleanup-interval", "sleep-timeout"],
  ...["polling-interval", "snapshot", "replication-log", "nats", "logging", "prometheus"],
];

export function describeGoOption(name: string): string | undefined {
  if (!GO_NAMES.includes(name.replaceAll("_", "-"))) return undefined;
  return " It belongs to the Go Marmot; docs/start/from-go.md lists the equivalents.";
}
