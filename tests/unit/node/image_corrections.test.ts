/** Tests a migration's image that meets the correction of a pending update of a UNIQUE value. */
import { test } from "node:test";
import { DiskCluster } from "../../harness/in_process/disk_cluster.ts";

const SCHEMA = `CREATE TABLE post(id INTEGER PRIMARY KEY, slug UNIQUE, flag, text);
  INSERT INTO post VALUES (1, 'old', 0, 'first')`;

test("edits that come with a migration replace the earlier ones that an offline node has merged", async () => {
  await using cluster = await DiskCluster.create(SCHEMA);
  const [origin, offline] = [await cluster.add({ merge: "column", schema: "replicated" }), await cluster.add()];
  await offline.stop();
  offline.write("UPDATE post SET slug = 'new'");
  await origin.publish("UPDATE post SET flag = 1, text = 'second'");
  await origin.publish(`BEGIN IMMEDIATE; ALTER TABLE post ADD COLUMN title;
    UPDATE post SET title = 'Title', flag = 0, text = 'third'; COMMIT`);
  await offline.start();
  await cluster.expectRows("SELECT * FROM post", ["1 new 0 third Title"]);
  await cluster.expectRows("SELECT kind FROM __marmot__conflicts", []);
});
