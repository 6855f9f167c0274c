//! The loads as JSON over HTTP/1.1, with one open connection for each caller.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use atoll_base::Rng;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::load::{Load, Operation};
use super::sample::{self, Sample};
use crate::process::Server;
use crate::workload::{RANGE_KEYS, Workload};

/// The operations that a script does with one or two plain requests.
pub(super) const OPERATIONS: [Operation; 5] =
    [Operation::Put, Operation::Get, Operation::Scan, Operation::Lease, Operation::Publish];

pub(super) struct JsonClient {
    pub(super) port: u16,
    /// Gives each caller of each run its own seed.
    pub(super) seeds: Rng,
}

struct Connection(BufReader<TcpStream>);

impl JsonClient {
    pub(super) async fn run(
        &mut self,
        load: Load,
        length: Duration,
        servers: &[Server],
    ) -> Result<Sample> {
        let workload = Workload::new(load.keys, load.value_bytes);
        let mut callers = Vec::new();
        for _ in 0..load.callers {
            let stream = TcpStream::connect(("127.0.0.1", self.port)).await?;
            stream.set_nodelay(true)?;
            let mut connection = Connection(BufReader::new(stream));
            let mut rng = Rng::new(self.seeds.next_u64());
            let workload = workload.clone();
            callers.push(async move || connection.call(load.operation, &workload, &mut rng).await);
        }
        sample::repeat(callers, length, servers).await
    }
}

impl Connection {
    async fn call(
        &mut self,
        operation: Operation,
        workload: &Workload,
        rng: &mut Rng,
    ) -> Result<()> {
        let key = String::from_utf8(workload.any_key(rng).into())?;
        match operation {
            Operation::Put => {
                self.post("kv/put", json!({ "key": key, "value": text(workload, rng)? })).await?;
            }
            Operation::Get => {
                let found = self.post("kv/get", json!({ "key": key })).await?;
                ensure!(found["kv"].is_object(), "a key is missing");
            }
            Operation::Scan => {
                let prefix = String::from_utf8(workload.any_prefix(rng).into())?;
                let request = json!({ "start": prefix, "end": { "prefix": true } });
                let found = self.post("kv/range", request).await?["kvs"].as_array().map(Vec::len);
                ensure!(found == Some(RANGE_KEYS as usize), "a scan found {found:?} keys");
            }
            Operation::Lease => {
                let granted = self.post("coordination/grant_lease", json!({ "ttl_ms": 600_000 }));
                let request = json!({ "lease": granted.await?["lease"] });
                self.post("coordination/revoke_lease", request).await?;
            }
            Operation::Publish => {
                let messages = json!([{ "body": text(workload, rng)? }]);
                let request = json!({ "stream": "events", "messages": messages });
                self.post("streams/publish", request).await?;
            }
            _ => bail!("JSON has no such load"),
        }
        Ok(())
    }

    async fn post(&mut self, route: &str, request: Value) -> Result<Value> {
        let body = request.to_string();
        let request = format!(
            "POST /v1/{route} HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-type: application/json\r\n\
             content-length: {}\r\n\r\n{body}",
            body.len()
        );
        self.0.write_all(request.as_bytes()).await?;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            ensure!(self.0.read_line(&mut head).await? > 0, "the node closed the connection");
        }
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.context("the response has no length")?.parse()?];
        self.0.read_exact(&mut body).await?;
        ensure!(head.starts_with("HTTP/1.1 200"), "{route}: {}", String::from_utf8_lossy(&body));
        Ok(serde_json::from_slice(&body)?)
    }
}

/// A value of random letters.
fn text(workload: &Workload, rng: &mut Rng) -> Result<String> {
    Ok(String::from_utf8(workload.any_value(rng).iter().map(|byte| b'a' + byte % 16).collect())?)
}
