// Completes `dist`. The code is CommonJS, and the ES module re-exports it. So a program that uses both
// `import` and `require` has each class once. Jest 30 with its defaults can't load a package that is
// only an ES module.

import { copyFileSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";

writeFileSync("dist/cjs/package.json", '{ "type": "commonjs" }\n');
const names = Object.keys(createRequire(import.meta.url)("./dist/cjs/index.js"));
writeFileSync("dist/index.js", `export { ${names.join(", ")} } from "./cjs/index.js";\n`);
writeFileSync("dist/index.d.ts", 'export * from "./cjs/index.js";\n');
// npm packs a license only from the folder of the package, and follows no link.
copyFileSync("../LICENSE", "LICENSE");
