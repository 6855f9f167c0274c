// How a stream's handle converts the bodies of its messages, and the JSON of results and progress.

import type { Data } from "./arguments.js";
import { invalid } from "./errors.js";
import { checkOptions, typeOf } from "./options.js";

export interface JsonStreamOptions<Body> {
  /** Checks or converts the parsed JSON before a handler gets it. If it throws, the job becomes a dead letter. */
  parse?: (value: unknown) => Body;
}

/** @internal */
export interface Bodies<Body> {
  encode(body: Body): Data;
  decode(body: Buffer): Body;
}

/** @internal */
export const RAW_BODIES: Bodies<Data> = { encode: (body) => body, decode: (body) => body };

/** @internal */
export function jsonBodies<Body>(options: JsonStreamOptions<Body>): Bodies<Body> {
  checkOptions(options, ["parse"]);
  const parse = options.parse ?? ((value) => value as Body);
  return { encode: (body) => jsonOf("the body", body), decode: (body) => parse(JSON.parse(body.toString())) };
}

/** @internal */
export function jsonOf(what: string, value: unknown): string {
  let text: unknown;
  try {
    text = JSON.stringify(value);
  } catch (error) {
    throw invalid(`${what} can't be stored as JSON: ${String(error)}`);
  }
  if (typeof text !== "string") throw invalid(`${what} has the type ${typeOf(value)}, which can't be stored as JSON`);
  return text;
}
