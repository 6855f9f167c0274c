// Decodes fields of bytes for the generated code.

import type { BinaryReader } from "@bufbuild/protobuf/wire";

/**
 * Returns a field without a copy if its message is small enough for Node's pool. A copy would lie in that
 * pool too, and so keep just as much memory alive.
 */
export function readBytes(reader: BinaryReader): Buffer {
  const field = reader.bytes();
  return reader.len < Buffer.poolSize / 2 && Buffer.isBuffer(field) ? field : Buffer.from(field);
}
