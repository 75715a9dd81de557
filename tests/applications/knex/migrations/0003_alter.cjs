// Knex rebuilds the table by dropping it, which must not trigger cascading deletes. SQLite can disable foreign keys only
// outside a transaction.
exports.config = { transaction: false };

exports.up = async (knex) => {
  await knex("customers").whereNull("name").update({ name: "(nameless)" });
  await knex.schema.alterTable("customers", (table) => {
    table.text("name").notNullable().defaultTo("").alter();
  });
  await knex.schema.alterTable("orders", (table) => {
    table.renameColumn("total", "amount");
  });
  await knex.schema.alterTable("orders", (table) => {
    table.string("number").unique();
  });
};

exports.down = () => Promise.reject(new Error("Cannot roll back: null names were overwritten."));
