// A document service, as a team would write it from the manual. As a program, it is one of its workers.

import { type Client, connect, NeverRetry } from "atoll-client";

export function documentService(db: Client) {
  const keys = db.keyspace();
  const uploads = keys.jsonStream<{ id: string; pages: number; damaged: number[] }>("uploads");
  const pages = keys.jsonStream<{ id: string; page: number; isDamaged: boolean }>("pages");
  const merges = keys.jsonStream<string, { texts: number; dead: number }>("merges");
  const options = { ttlMs: 2000, tries: 10, backoff: { firstMs: 10, maxMs: 100 }, onError: () => undefined };

  async function work() {
    await uploads.work(async ({ data: { id, pages: length, damaged } }) => {
      const all = Array.from({ length }, (_, page) => ({ id, page, isDamaged: damaged.includes(page) }));
      await pages.publishJoin(id, all, merges, id, { keepMs: 3_600_000 });
    }, options);
    await pages.workInTransaction(
      (tx, { data: { id, page, isDamaged } }) => {
        if (isDamaged) throw new NeverRetry("the page is damaged");
        tx.increment(keys, `text/${id}/${page}`);
      },
      { ...options, concurrency: 32, onDead: (tx, { data }) => tx.increment(keys, `failed/${data.id}/${data.page}`) },
    );
    await merges.workInTransaction(async (tx, job) => {
      await job.progress("merging");
      const texts = await tx.scan(keys, { prefix: `text/${job.data}/` });
      tx.increment(keys, `merged/${job.data}`);
      return { texts: texts.reduce((sum, it) => sum + Number(it.value), 0), dead: job.join?.dead ?? 0 };
    }, options);
  }

  return { uploads, pages, merges, work };
}

if (import.meta.main) await documentService(await connect()).work();
