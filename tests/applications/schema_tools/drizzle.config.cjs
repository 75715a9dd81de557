// The drizzle-kit configuration. The test sets the SHOP_* variables.
module.exports = {
  dialect: "sqlite",
  schema: "./schema.cjs",
  dbCredentials: { url: process.env.SHOP_DATABASE },
  ...(process.env.SHOP_KEEPS_MARMOT === "1" ? { tablesFilter: [process.env.SHOP_TABLES ?? "!__marmot__*"] } : {}),
};
