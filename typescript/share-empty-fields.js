// Completes `src/generated`. The generator makes a new buffer for each empty field, and has no option to share one.
// It also copies each field of bytes that it decodes.

import { readdirSync, readFileSync, writeFileSync } from "node:fs";

const FOLDER = "src/generated/atoll/v1";

for (const name of readdirSync(FOLDER)) {
  const code = readFileSync(`${FOLDER}/${name}`, "utf8");
  const shared = code
    .replaceAll("Buffer.alloc(0)", "NO_BYTES")
    .replaceAll("Buffer.from(reader.bytes())", "readBytes(reader)");
  if (shared === code) continue;
  writeFileSync(
    `${FOLDER}/${name}`,
    shared.replace(
      /^import /m,
      'import { NO_BYTES } from "../../../no-bytes.js";\nimport { readBytes } from "../../../read-bytes.js";\n$&',
    ),
  );
}
