import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { join } from "node:path";
import { test } from "node:test";

import * as imported from "atoll-client";
import { build } from "esbuild";

import { Cluster, run } from "./cluster.ts";
import { newProject, typeCheck } from "./project.ts";

test("import and require give the same classes", () => {
  assert.deepEqual({ ...imported }, { ...createRequire(import.meta.url)("atoll-client") });
});

test("the tarball has the license", async () => {
  const { stdout } = await run("npm", ["pack", "--dry-run", "--ignore-scripts", "--json"]);
  assert.match(stdout, /"path": "LICENSE"/);
  assert.equal(readFileSync("LICENSE", "utf8"), readFileSync("../LICENSE", "utf8"));
});

test("minified bundles reach a node, and their errors keep their names", async () => {
  await using cluster = await Cluster.start(1);
  const contents = `import { connect } from "atoll-client";
    connect("${cluster.endpoints.join()}").then(async (db) => {
      await db.keyspace("nowhere").get("a").catch((error) => console.log(error.name));
      await db.close();
    });`;
  const banner = /--banner:js='(.*)'/.exec(readFileSync("README.md", "utf8"))?.[1] ?? "";
  using project = newProject({});
  for (const [format, name, js] of [
    ["cjs", "bundle.cjs", ""],
    ["esm", "bundle.mjs", banner],
  ] as const) {
    const stdin = { contents, resolveDir: project.path };
    const outfile = join(project.path, name);
    await build({ stdin, format, outfile, banner: { js }, bundle: true, minify: true, platform: "node" });
    assert.equal((await run(process.execPath, [outfile])).stdout, "NotFoundError\n");
  }
});

test("the types compile with and without Temporal in the program's lib", async () => {
  const start = `import { connect } from "atoll-client";
    const queue = (await connect({ timeoutMs: 1000 })).keyspace().stream("a");
    // @ts-expect-error A string is no duration.
    await queue.pause("c", { forMs: "1h" });
    await queue.pause("c", { until: new Date() });`;
  const withTemporal = `${start}
    await queue.pause("c", { forMs: Temporal.Duration.from("PT1H"), until: Temporal.Now.instant() });
    // @ts-expect-error An instant is no duration.
    await queue.pause("c", { forMs: Temporal.Now.instant() });`;
  using project = newProject({ "plain.ts": start, "temporal.ts": withTemporal });
  await typeCheck(project.path, "--lib es2023 plain.ts");
  await typeCheck(project.path, "--lib esnext temporal.ts");
});
