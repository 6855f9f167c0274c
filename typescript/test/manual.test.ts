import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { resolve } from "node:path";
import { test } from "node:test";

import { ATOLL, Cluster, PATIENCE_MS, run } from "./cluster.ts";
import { newProject, typeCheck } from "./project.ts";

for (const name of ["typescript.md", "job-outcomes.md"]) {
  test(`the examples of ${name} have the right types, and run`, async () => {
    const page = readFileSync(`../docs/${name}`, "utf8");
    const blocks = [...page.matchAll(/^```ts\n(.*?)^```$/gms)].map(([, code]) => code);
    using project = newProject({ "page.ts": blocks.join("\n") });
    await typeCheck(project.path, "--skipLibCheck --lib esnext page.ts");
    await using cluster = await Cluster.start(1);
    const env = { ...process.env, ATOLL_ENDPOINTS: cluster.endpoints.join() };
    const { stdout } = await run(process.execPath, ["page.ts"], { cwd: project.path, env, timeout: PATIENCE_MS });
    const printed = [...page.matchAll(/\/\/ prints (.*)/g)].map(([, line]) => `${line}\n`);
    assert.equal(stdout, printed.join(""));
  });
}

test("README shows the first job, and it runs", async () => {
  const program = /^```js\n(.*?)^```$/ms.exec(readFileSync("../README.md", "utf8"))?.[1] ?? "no program";
  assert.ok(readFileSync("first-job.js", "utf8").endsWith(program));
  await using cluster = await Cluster.start(1);
  using project = newProject({ "first-job.js": program.replace("127.0.0.1:7400", cluster.endpoints.join()) });
  const { stdout } = await run(process.execPath, ["first-job.js"], { cwd: project.path, timeout: PATIENCE_MS });
  assert.equal(stdout, "charged\n");
});

test("the tutorial prints what it shows", async () => {
  await using cluster = await Cluster.start(3);
  const text = readFileSync("../docs/tutorial.md", "utf8");
  const page = text.replace("127.0.0.1:7400,127.0.0.1:7403,127.0.0.1:7406", cluster.endpoints.join());
  const files = page.matchAll(/^```js\n\/\/ (\S+)\n(.*?)^```$/gms).map(([, name, code]) => [name, code]);
  using project = newProject(Object.fromEntries(files));
  const cwd = project.path;
  const sessions = [...page.matchAll(/^```console\n(.*?)^```$/gms)].map(([, block]) => block).join("");
  const steps = [...sessions.matchAll(/^\$ (.*)\n((?:(?!\$ ).*\n)*)/gm)].filter(([, it]) => it !== "atoll dev");
  assert.ok(steps.length > 20, `${steps.length} commands`);
  const script = steps.map(([, command]) => `{ ${command}\n} || echo "[exit code $?]"; echo END`).join("\n");
  const program = ATOLL.includes("/") ? resolve(ATOLL) : ATOLL;
  const start = `exec 2>&1; set -o pipefail; atoll() { command '${program}' "$@"; }`;
  const env = { PATH: process.env.PATH, ...cluster.variables };
  const { stdout } = await run("bash", ["-c", `${start}\n${script}`], { cwd, env, timeout: 5 * PATIENCE_MS });
  // An interactive shell reports a killed command with this one word.
  const outputs = stdout.replace(/^bash: line \d+: +\d+ Killed.*/gm, "Killed").split("END\n");
  steps.forEach(([, , shown], at) => assert.match(outputs[at] ?? "", patternOf(shown ?? "")));
});

/** In the output of a page, `...` stands for any text or any lines but a failure, and `~1` for any number. */
function patternOf(shown: string): RegExp {
  const literal = (text: string) => text.split(/~\d+/).map(RegExp.escape).join("\\d+");
  const line = (text: string) => text.split("...").map(literal).join(".*");
  const lines = shown.split("\n").slice(0, -1);
  return new RegExp(
    `^${lines.map((it) => (it === "..." ? "(?:(?!\\[exit code).*\n)*" : `${line(it)} *\n`)).join("")}$`,
  );
}

test("the package has the version of the workspace", () => {
  const { version } = JSON.parse(readFileSync("package.json", "utf8"));
  assert.equal(/^version = "(.*)"$/m.exec(readFileSync("../Cargo.toml", "utf8"))?.[1], version);
});
