/** Checks that the commands which messages suggest can run as they are shown. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { parseArguments } from "../../src/cli/parse.ts";
import { errorMessage } from "../../src/core/errors.ts";
import { completeCommands } from "../../src/core/suggested_commands.ts";
import { sourceFiles } from "../harness/project/source.ts";

const DB = "/srv/app.db";
/** Help texts and errors in a command line precede any database. */
const HELP = /^src\/(config\/|cli\/(help|parse|command_table|command_settings|commands\/usage_errors)\.ts)/;
/** These messages name a command without suggesting it, or are for people who must not learn a path. */
const MENTIONS = /^src\/(http\/metrics|parts\/proxy\/exchange)\.ts/;
/** Only the user knows the command that starts the application. */
const STARTS_APPLICATION = /^marmot (serve|run|app\.db)\b/;
const PLACEHOLDERS: Readonly<Record<string, string>> = { DATABASE: DB, COPY: "copy.db", FILE: "file.db", SIZE: "256" };

/** Returns why each command in a message cannot run, once the message has been completed. */
function findUnusableCommands(message: string): string[] {
  const text = completeCommands(message.replaceAll("\\`", "`"), { dbPath: DB });
  const unquoted = [...text.matchAll(/\b(?:[Rr]un|[Ss]ee|[Uu]se):? (marmot [a-z-]+\b)(?! --db-path)/g)];
  const quoted = [...text.matchAll(/(run |use |with )?`(marmot [^`]+)`/gi)].flatMap(([, verb, command]) => {
    const isMention = verb === undefined && command!.split(" ").length === 2;
    return isMention || STARTS_APPLICATION.test(command!) ? [] : findObstacle(command!) ?? [];
  });
  return [...unquoted.map(([, command]) => `${command}: it needs backticks or formatCommand`), ...quoted];
}

function findObstacle(command: string): string | undefined {
  const words = command.split(" ").slice(1).map((word) => PLACEHOLDERS[word] ?? word);
  try {
    return parseArguments(words).flags.dbPath === undefined ? `${command}: it has no database` : undefined;
  } catch (error) {
    return `${command}: ${errorMessage(error)}`;
  }
}

const SOURCES = sourceFiles("src").filter(({ path }) => !HELP.test(path) && !MENTIONS.test(path));

test("the parser accepts every command that a message suggests, and finds a database in it", () => {
  const violations = SOURCES.flatMap(({ path, strings }) =>
    strings.flatMap(findUnusableCommands).map((violation) => `${path}: ${violation}`)
  );
  assert.deepEqual(violations, []);
});

test("finds a command that cannot be completed, or that lacks an argument", () => {
  const count = (message: string) => findUnusableCommands(message).length;
  assert.equal(count("Run `marmot status`, or `marmot forget NODE` if `marmot lock` fails."), 0);
  for (const message of ["see marmot status", "Run `marmot forget`.", "`marmot ids --block`", "`marmot --cleanup x`"]) {
    assert.equal(count(message), 1, message);
  }
});
