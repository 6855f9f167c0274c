import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { type AddressInfo, createConnection, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { pipeline } from "node:stream";
import { after, test } from "node:test";

import { status } from "@grpc/grpc-js";
import { connect, PermissionDeniedError } from "atoll-client";

import {
  GetRequest,
  LoginRequest,
  LoginResponse,
  PutRequest,
  WatchRequest,
} from "../dist/cjs/generated/atoll/v1/atoll.js";
import { ATOLL, freeAddress, next, PATIENCE_MS, run, until } from "./cluster.ts";
import { RawCalls } from "./raw-calls.ts";
import { openStream } from "./round-trips.ts";

const folder = mkdtempSync(join(tmpdir(), "atoll-"));
const password = "long enough to count";
writeFileSync(join(folder, "password"), `\ufeff${password}\r\na second line\r\n`);
await run(ATOLL, "certs create certs --node 127.0.0.1 --user root".split(" "), { cwd: folder });

const endpoints = await freeAddress();
const serve = `serve --node-id=1 --data=data --tls-dir=certs/127.0.0.1 --lanes=1 --disk-reserve-bytes=0
  --listen=${endpoints} --peer-listen=${await freeAddress()} --http-listen=${await freeAddress()}
  --wal-segment-bytes=32MiB --log-level=error,atoll_audit=error`;
const node = spawn(ATOLL, serve.split(/\s+/), { cwd: folder, stdio: ["ignore", "ignore", "inherit"] });
process.once("exit", () => node.kill("SIGKILL"));
after(async () => {
  if (node.kill("SIGKILL")) await once(node, "exit");
  rmSync(folder, { recursive: true });
});

async function asRoot(line: string): Promise<void> {
  await run(ATOLL, `${line} --endpoints ${endpoints} --tls-dir certs/root --timeout 60`.split(" "), { cwd: folder });
}

await asRoot("user add root --role root --no-password");
await asRoot("auth enable");
await asRoot("role grant app readwrite --prefix order/");
await asRoot("role grant nobody readwrite --subjects secret.>");
await asRoot("user add app --role app --new-password-file password");

const tls = { ca: readFileSync(join(folder, "certs/ca.crt")) };
const app = { endpoints, timeoutMs: PATIENCE_MS, tls, user: "app", password };

test("a client certificate names the user", async () => {
  await using db = await connect({ endpoints, timeoutMs: PATIENCE_MS, tlsDir: join(folder, "certs/root") });
  await db.keyspace().put("secret", "1");
  await assert.rejects(connect({ endpoints, tlsDir: join(folder, "missing") }), /ca\.crt/);
});

test("a certificate for another address is refused", async (context) => {
  const port = Number(endpoints.split(":")[1]);
  const forwarder = createServer((caller) =>
    pipeline(caller, createConnection(port, "127.0.0.1"), caller, () => undefined),
  );
  context.after(() => forwarder.close());
  await once(forwarder.listen(0, "127.0.0.2"), "listening");
  const other = `127.0.0.2:${(forwarder.address() as AddressInfo).port}`;
  await until(async () => {
    const error = await connect({ ...app, endpoints: other, timeoutMs: 500 }).then(
      () => assert.fail("connected"),
      String,
    );
    return /ALTNAME|altnames/.test(error);
  });
});

test("a login has the user's permissions", async () => {
  process.env.ATOLL_PASSWORD_FILE = join(folder, "password");
  await using db = await connect({ ...app, password: undefined });
  await db.transaction((tx) => tx.put("default", "order/1", "paid"));
  await assert.rejects(db.keyspace().get("secret"), PermissionDeniedError);
  await assert.rejects(db.keyspace().watch("secret"), PermissionDeniedError);
  await assert.rejects(db.subscribe("secret.a"), PermissionDeniedError);
  await db.publish("secret.a", "");
  await assert.rejects(db.flush(), PermissionDeniedError);
  await assert.rejects(connect({ ...app, password: "wrong" }), { cause: "login_failed", happened: "no" });
  await assert.rejects(connect({ endpoints, tls }), { code: "unauthenticated" });
});

test("each call in a stream of calls has the permissions that its user has at that time", async () => {
  await asRoot("role grant streamer readwrite --prefix a/");
  await asRoot("role grant streamer readwrite --prefix b/");
  await asRoot("user add streamer --role streamer --new-password-file password");
  const put = (key: string) => ({
    method: "Kv/Put",
    request: PutRequest.encode(PutRequest.create({ key: Buffer.from(key) })),
  });
  const get = (key: string) => ({
    method: "Kv/Get",
    request: GetRequest.encode(GetRequest.create({ key: Buffer.from(key) })),
  });
  for (const token of [undefined, "forged"]) {
    using refused = new RawCalls(endpoints, { ca: tls.ca, token });
    await assert.rejects(refused.outcomes([put("a/1")]), { code: status.UNAUTHENTICATED });
  }
  using anonymous = new RawCalls(endpoints, tls);
  const login = await anonymous.callAlone("Auth/Login", LoginRequest.encode({ user: "streamer", password }));
  using calls = new RawCalls(endpoints, { ca: tls.ca, token: LoginResponse.decode(login).token });
  const others = ["Admin/DropKeyspace", "Jobs/List", "Kv/Scan", "Calls/Open", "Auth/Login"].map((method) => ({
    method,
  }));
  assert.deepEqual(
    await calls.outcomes(others),
    others.map(() => "unsupported"),
  );
  assert.deepEqual(
    await calls.outcomes([put("a/1"), put("b/1"), put("secret"), get("secret"), { method: "Streams/Fetch" }]),
    ["ok", "ok", "permission_denied", "permission_denied", "permission_denied"],
  );
  const watch = (key: string) => ({
    method: "Kv/Watch",
    request: WatchRequest.encode(WatchRequest.create({ start: Buffer.from(key) })),
  });
  assert.deepEqual(await calls.outcomes([watch("b/1"), watch("secret")]), ["ok", "permission_denied"]);
  await asRoot("role revoke streamer --prefix b/");
  // The watch ends with the permission.
  await until(() => calls.replies.some((it) => it.id === 11n && it.failure?.codeName === "permission_denied"));
  await until(async () => (await calls.outcomes([get("b/1")]))[0] !== "ok");
  assert.deepEqual(await calls.outcomes([put("a/2"), put("b/2")]), ["ok", "permission_denied"]);
  await asRoot("user password streamer --new-password-file password");
  assert.equal((await calls.ended).code, status.UNAUTHENTICATED);
  await using root = await connect({ endpoints, timeoutMs: PATIENCE_MS, tlsDir: join(folder, "certs/root") });
  assert.equal(await root.keyspace().get("b/2"), undefined);
});

test("steady calls outlast a new token, and each is applied once", async () => {
  await using db = await connect(app);
  const keys = db.keyspace();
  await openStream(() => keys.get("order/count"));
  let isChanged = false;
  const changed = asRoot("user password app --new-password-file password").finally(() => (isChanged = true));
  for (let count = 1n, after = 0; after < 50; count++, after += Number(isChanged)) {
    assert.equal(await keys.increment("order/count"), count);
  }
  await changed;
});

test("a runner without the permission for its queue does not start", async () => {
  await using db = await connect(app);
  await assert.rejects(
    db
      .keyspace()
      .stream("secret")
      .work(() => undefined),
    PermissionDeniedError,
  );
});

test("a client logs in again when its token has become invalid", async () => {
  await using db = await connect(app);
  await using watch = await db.keyspace().watch("order/2");
  await asRoot("user password app --new-password-file password");
  await db.keyspace().put("order/2", "paid");
  assert.equal((await next(watch)).value?.toString(), "paid");
  await asRoot("user delete app");
  await assert.rejects(db.keyspace().get("order/2"), { cause: "login_failed" });
});
