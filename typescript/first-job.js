/* global console */
import { connect } from "atoll-client";

const db = await connect("127.0.0.1:7400");
const shop = db.keyspace("default");
const queue = shop.stream("to-charge");
await queue.create({ work: true });
await db.transaction((tx) => {
  tx.put(shop, "order/1", "open");
  tx.publish(queue, "order/1");
});
const runner = await queue.workInTransaction((tx, job) => {
  tx.put(shop, job.body, "charged");
  void runner.stop(); // a service would continue
});
await runner.wait();
console.log(`${await shop.get("order/1")}`); // prints charged
await db.close();
