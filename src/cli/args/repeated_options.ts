/** Handles repeated options: list options collect their values, and most others reject a conflicting second value. */
import type { Command } from "commander";
import { usage } from "./usage_errors.ts";

/** For these options the last value wins, because existing command lines may rely on that behavior of version 0.1. */
const LAST_VALUE_WINS: ReadonlySet<string | undefined> = new Set([
  "--db-path",
  "--shards",
  "--replicas",
  "--stream-prefix",
  "--subject-prefix",
  "--retention-age",
  "--retention-bytes",
  "--nats-user",
  "--nats-password-file",
  "--nats-token-file",
  "--nats-credentials",
  "--nats-ca",
  "--nats-cert",
  "--nats-key",
  "--nats-server",
  "--listen",
  "--cluster-name",
  "--cluster-addr",
  "--leaf-addr",
  "--log-format",
  "--log-level",
  "--config",
]);

/** A Commander argument parser that collects the values of a repeatable option. */
export function collectValues(value: string, previous: string[] | undefined): string[] {
  return [...previous ?? [], value];
}

/** Makes all remaining single-value options reject a second value that differs from the first. */
export function rejectConflictingRepeats(program: Command): void {
  for (const command of [program, ...program.commands]) {
    const allowsOverride = (name: string | undefined) =>
      command === program ? LAST_VALUE_WINS.has(name) : command.name() === "clone" && name === "--to";
    for (const option of command.options) {
      if (!option.required || option.parseArg !== undefined || allowsOverride(option.long)) continue;
      option.argParser((value: string, previous: string | undefined) => {
        if (previous === undefined || previous === value) return value;
        throw usage(`Cannot use ${option.long} twice with different values. Specify it once.`);
      });
    }
  }
}
