// Runs JavaScript from stdin with `sequelize` and `Customer` in scope, and prints its return value as JSON.
const { readFileSync } = require("node:fs");
const Sqlite = require("better-sqlite3");
const { DataTypes, Sequelize } = require("sequelize");

/** Adapts better-sqlite3 to the API that Sequelize expects from `sqlite3`, which has no prebuilt binary on npm. */
class Database {
  constructor(path, _mode, opened) {
    this.db = new Sqlite(path, { timeout: 60_000 });
    setImmediate(opened, null);
  }
  serialize(body) {
    body();
  }
  close(closed) {
    this.db.close();
    setImmediate(closed, null);
  }
  run(sql, params, done = () => {}) {
    this.execute(sql, params, done);
  }
  all(sql, params, done = params) {
    this.execute(sql, params, done);
  }
  execute(sql, params, done) {
    let [error, rows, result] = [null, [], {}];
    try {
      const statement = this.db.prepare(sql);
      const named = Object.entries(params ?? {}).map(([name, value]) => [name.replace(/^[$:@]/, ""), value]);
      const bound = Array.isArray(params) || named.length === 0 ? [] : [Object.fromEntries(named)];
      if (statement.reader) rows = statement.all(...bound);
      else {
        const { changes, lastInsertRowid } = statement.run(...bound);
        result = { changes, lastID: lastInsertRowid };
      }
    } catch (cause) {
      error = cause;
    }
    setImmediate(() => done.call(result, error, rows));
  }
}

const sequelize = new Sequelize({
  dialect: "sqlite",
  dialectModule: { Database, OPEN_READWRITE: 2, OPEN_CREATE: 4 },
  storage: process.env.SHOP_DATABASE,
  logging: false,
});
const isVersion2 = process.env.SHOP_VERSION === "2";
const Customer = sequelize.define("customer", {
  email: { type: DataTypes.STRING, primaryKey: true },
  name: { type: isVersion2 ? DataTypes.TEXT : DataTypes.STRING, allowNull: isVersion2 },
  ...(isVersion2 ? { plan: DataTypes.STRING } : {}),
});

const body = `return (async () => { ${readFileSync(0, "utf8")} })()`;
new Function("sequelize", "Customer", body)(sequelize, Customer).then(
  (result) => process.stdout.write(JSON.stringify(result ?? null)),
  (error) => {
    console.error(error);
    process.exitCode = 1;
  },
);
