/** Tests a resync that skips the node's own message, whose row has a blob that was reserved with `zeroblob()`. */
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { writeBlob } from "../../harness/applications/streaming.ts";
import { DiskCluster } from "../../harness/in_process/disk_cluster.ts";

const SCHEMA = "CREATE TABLE file(id INTEGER PRIMARY KEY, name, data BLOB)";

for (const filled of ["never", "before it is sent", "after it is sent"]) {
  test(`a node resyncs past its own unread blob, which is filled ${filled}`, async () => {
    await using cluster = await DiskCluster.create(SCHEMA);
    const { stream } = cluster;
    const [server, writer] = [await cluster.add(), await cluster.add()];
    await writer.publish("INSERT INTO file VALUES (0, 'first', NULL); DELETE FROM file");
    const fill = () => {
      using app = new DatabaseSync(writer.path, { timeout: 10_000 });
      writeBlob(app, 1, 0, "data");
    };
    stream.autoDeliver = false;
    writer.write("INSERT INTO file VALUES (1, 'sent', zeroblob(4))");
    if (filled === "before it is sent") fill();
    await cluster.waitFor(() => stream.inFlight.length > 0, true);
    await writer.stop();
    stream.autoDeliver = true;
    stream.flush();
    if (filled === "after it is sent") fill();
    writer.write("INSERT INTO file VALUES (2, 'offline', NULL)");
    await cluster.expectRows("SELECT name FROM file", ["sent"]);
    await server.publish("INSERT INTO file VALUES (3, 'server', NULL)");
    cluster.expireHistory();
    await writer.start();
    await cluster.waitFor(() => writer.findEvent("conflicts_unchecked") !== undefined, true);
    const contents = filled === "before it is sent" ? "64617461" : "00000000";
    await cluster.expectRows("SELECT name, hex(data) FROM file", [`sent ${contents}`, "offline ", "server "]);
    // The node cannot tell unsent contents from sent ones that another node has replaced since, so it logs them.
    const logged = "SELECT instr(hex(loser), '64617461') > 0 FROM __marmot__conflicts";
    await cluster.expectRows(logged, filled === "after it is sent" ? ["1"] : []);
  });
}
