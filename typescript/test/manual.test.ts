import assert from "node:assert/strict";
import { mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { test } from "node:test";

import { Cluster, PATIENCE_MS, run } from "./cluster.js";

test("the examples of the manual have the right types, and run", async () => {
  const page = readFileSync("../docs/typescript.md", "utf8");
  const blocks = [...page.matchAll(/^```ts\n(.*?)^```$/gms)].map(([, code]) => code);
  mkdirSync("build/manual", { recursive: true });
  writeFileSync("build/manual/page.ts", blocks.join("\n"));
  const flags = "--ignoreConfig --strict --skipLibCheck --target es2022 --module nodenext --types node";
  const layout = "--lib es2023,esnext.disposable --rootDir build/manual build/manual/page.ts";
  await run(process.execPath, `node_modules/typescript/bin/tsc ${flags} ${layout}`.split(" ")).catch((error) =>
    assert.fail(error.stdout),
  );
  await using cluster = await Cluster.start(1);
  const env = { ...process.env, ATOLL_ENDPOINTS: cluster.endpoints.join() };
  const { stdout } = await run(process.execPath, ["build/manual/page.js"], { env, timeout: PATIENCE_MS });
  const printed = [...page.matchAll(/\/\/ prints (.*)/g)].map(([, line]) => `${line}\n`);
  assert.equal(stdout, printed.join(""));
});

test("the package has the version of the workspace", () => {
  const { version } = JSON.parse(readFileSync("package.json", "utf8"));
  assert.equal(/^version = "(.*)"$/m.exec(readFileSync("../Cargo.toml", "utf8"))?.[1], version);
});
