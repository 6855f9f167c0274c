// The folders of programs that use the package, as those of its users do.

import assert from "node:assert/strict";
import { mkdirSync, mkdtempDisposableSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";

import { run } from "./cluster.ts";

/** Returns a temporary folder with the files, and with a link to the package, as `npm install FOLDER` makes it. */
export function newProject(files: Record<string, string>) {
  const folder = mkdtempDisposableSync(join(tmpdir(), "atoll-"));
  mkdirSync(join(folder.path, "node_modules"));
  symlinkSync(resolve("."), join(folder.path, "node_modules/atoll-client"));
  symlinkSync(resolve("node_modules/@types"), join(folder.path, "node_modules/@types"));
  writeFileSync(join(folder.path, "package.json"), '{ "type": "module" }');
  for (const [name, content] of Object.entries(files)) writeFileSync(join(folder.path, name), content);
  return folder;
}

export async function typeCheck(cwd: string, line: string): Promise<void> {
  const words = `--noEmit --strict --module nodenext --types node ${line}`.split(" ");
  await run(resolve("node_modules/.bin/tsc"), words, { cwd }).catch((error) => assert.fail(error.stdout));
}
