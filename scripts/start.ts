/** Implements `deno task start`: fetches nats-server if the embedded broker needs it, then runs Marmot from source. */
import process from "node:process";
import { parseArguments } from "../src/cli/parse.ts";
import { readConfig } from "../src/app/resolve_config.ts";
import { EXIT } from "../src/core/errors.ts";
import { ensureNatsServer } from "./nats_server.ts";

async function runsEmbeddedBroker(): Promise<boolean> {
  try {
    const invocation = parseArguments(process.argv.slice(2));
    if (invocation.command !== "run") return false;
    const context = { variables: process.env, directory: process.cwd() };
    const { config } = await readConfig(invocation.flags, context);
    return config.natsUrl.length === 0 && config.natsServer === undefined;
  } catch {
    // The CLI reports invalid arguments and configuration itself.
    return false;
  }
}

const log = (line: string) => void process.stderr.write(`${line}\n`);

if (await runsEmbeddedBroker()) {
  await ensureNatsServer(undefined, log).catch((error: unknown) => {
    log(`marmot: ${error instanceof Error ? error.message : error}`);
    process.exit(EXIT.broker);
  });
}
await import("../cli.ts");
