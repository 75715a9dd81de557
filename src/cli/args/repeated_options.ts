/** Options that are given more than once: some take several values, and of the others none is dropped without a word. */
import type { Command } from "commander";
import { usage } from "./usage_errors.ts";

/** Version 0.1 took the last of several values of these, and command lines may count on that. */
const LAST_COUNTS: ReadonlySet<string | undefined> = new Set([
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

/** For Commander: collects the values of an option that may be repeated. */
export function another(value: string, before: string[] | undefined): string[] {
  return [...before ?? [], value];
}

/** Lets all other options of a program refuse a second value that differs from the first one. */
export function refuseSecondValues(program: Command): void {
  for (const command of [program, ...program.commands]) {
    const isOld = (name: string | undefined) =>
      command === program ? LAST_COUNTS.has(name) : command.name() === "clone" && name === "--to";
    for (const option of command.options) {
      if (!option.required || option.parseArg !== undefined || isOld(option.long)) continue;
      option.argParser((value: string, before: string | undefined) => {
        if (before === undefined || before === value) return value;
        throw usage(`Cannot use ${option.long} twice: it takes one value, and these differ. Give one of them.`);
      });
    }
  }
}
