/**
 * Runs JavaScript from stdin with `knex` in scope, and prints its return value as JSON. SHOP_DATABASE is the database
 * path, and SHOP_VERSION is the number of the last available migration.
 */
const { readdirSync, readFileSync } = require("node:fs");
const { join } = require("node:path");
const process = require("node:process");
const createKnex = require("knex");

const FOLDER = join(__dirname, "migrations");

/** A custom Knex migration source that hides the migrations after SHOP_VERSION. */
const migrationSource = {
  getMigrations: () => {
    const names = readdirSync(FOLDER).sort();
    return Promise.resolve(names.filter((name) => Number(name.slice(0, 4)) <= Number(process.env.SHOP_VERSION)));
  },
  getMigrationName: (name) => name,
  getMigration: (name) => Promise.resolve(require(join(FOLDER, name))),
};

const knex = createKnex({
  client: "better-sqlite3",
  connection: { filename: process.env.SHOP_DATABASE, options: { timeout: 60_000 } },
  useNullAsDefault: true,
  migrations: { migrationSource },
});

async function main() {
  const code = readFileSync(0, "utf8");
  const AsyncFunction = main.constructor;
  const result = await new AsyncFunction("knex", code)(knex);
  process.stdout.write(JSON.stringify(result ?? null));
}

main().catch((error) => {
  process.stderr.write(`${error.stack}\n`);
  process.exitCode = 1;
}).finally(() => knex.destroy());
