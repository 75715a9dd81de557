// The shop's Drizzle schema. SHOP_VERSION selects the deployed version of the application.
const { integer, sqliteTable, text } = require("drizzle-orm/sqlite-core");

const plan = process.env.SHOP_VERSION === "2" ? { plan: text("plan") } : {};
exports.account = sqliteTable("account", { id: text("id").primaryKey(), balance: integer("balance"), ...plan });
// A test that lists its tables shares the database with other tools.
if (process.env.SHOP_TABLES === undefined) {
  exports.visit = sqliteTable("visit", { id: integer("id").primaryKey(), page: text("page") });
}
