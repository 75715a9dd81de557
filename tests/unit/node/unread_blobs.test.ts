/** Tests a resync that skips the node's own message, whose row has a blob that was reserved with `zeroblob()`. */
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { writeBlob } from "../../harness/applications/streaming.ts";
import { DiskCluster } from "../../harness/in_process/disk_cluster.ts";

const SCHEMA = "CREATE TABLE file(id INTEGER PRIMARY KEY, name, data BLOB)";

const CASES = [
  { filled: "never", contents: "00000000" },
  { filled: "before it is sent", contents: "64617461" },
  { filled: "after it is sent", contents: "64617461" },
  { filled: "before it is sent", edit: "UPDATE file SET data = x'01020304'", contents: "01020304" },
];

for (const { filled, edit = "", contents } of CASES) {
  test(`a node resyncs past its own unread blob, which is filled ${filled}${edit && " and edited elsewhere"}`, async () => {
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
    await server.publish(`${edit}; INSERT INTO file VALUES (3, 'server', NULL)`);
    cluster.expireHistory();
    await writer.start();
    await cluster.waitFor(() => writer.findEvent("conflicts_unchecked") !== undefined, true);
    await cluster.expectRows("SELECT name, hex(data) FROM file", [`sent ${contents}`, "offline ", "server "]);
  });
}
