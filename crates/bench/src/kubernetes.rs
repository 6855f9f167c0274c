//! Creates and lists of `ConfigMaps` through one kube-apiserver, on etcd and on Atoll.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Result, ensure};
use bytes::Bytes;
use h2::client::SendRequest;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tonic::codegen::http::{Method, Request};

use crate::arguments::PlanArgs;
use crate::atoll::Atoll;
use crate::etcd::Etcd;
use crate::process;
use crate::rows::{Did, Rows};
use crate::target::{self, Target};

const HOST: &str = "127.0.0.1";
const TOKEN: &str = "bench";
/// The objects of a list.
const LISTED: usize = 100;

pub(crate) async fn measure(
    apiserver: &Path,
    binary: Option<&Path>,
    peer: &Path,
    plan: &PlanArgs,
) -> Result<()> {
    let (mut atoll, mut etcd) = (Atoll::new(binary)?, Etcd::new(peer)?);
    let ports = [atoll.client_ports(), etcd.client_ports.clone()];
    measure_store(apiserver, ("atoll", &mut atoll, &ports[0]), plan).await?;
    measure_store(apiserver, (&etcd.name(), &mut etcd, &ports[1]), plan).await
}

/// Measures a store that is not started yet, and whose servers have these client ports.
async fn measure_store(
    apiserver: &Path,
    (system, store, ports): (&str, &mut impl Target, &[u16]),
    plan: &PlanArgs,
) -> Result<()> {
    for has_cache in [true, false] {
        let (data, folder) = (tempfile::tempdir_in(&plan.folder)?, tempfile::tempdir()?);
        store.start(data.path()).await?;
        let (mut command, address) = prepare(apiserver, ports, folder.path())?;
        command.arg(format!("--watch-cache={has_cache}"));
        let is_ready = async || Api::connect(&address).await?.call("/readyz", None).await;
        let server = target::start_all(vec![command], folder.path(), is_ready).await?;
        let (api, rows) = (Api::connect(&address).await?, Rows::new(system, store.servers(), plan));
        loads(&api, if has_cache { "" } else { ", no watch cache" }, rows, plan).await?;
        drop(server);
        store.stop().await?;
    }
    Ok(())
}

async fn loads(api: &Api, remark: &str, rows: Rows<'_>, plan: &PlanArgs) -> Result<()> {
    for name in ["listed", "created"] {
        api.call("/api/v1/namespaces", Some(&json!({ "metadata": { "name": name } }))).await?;
    }
    let data = json!({ "value": "x".repeat(plan.value_bytes) });
    let object = json!({ "metadata": { "generateName": "object-" }, "data": data });
    let listed = "/api/v1/namespaces/listed/configmaps";
    for _ in 0..LISTED {
        api.call(listed, Some(&object)).await?;
    }
    let created = "/api/v1/namespaces/created/configmaps";
    for (load, path, body) in [("list", listed, None), ("create", created, Some(object))] {
        for clients in [1, 64] {
            let client = |_| {
                let (api, body) = (api.clone(), body.clone());
                async move || api.call(path, body.as_ref()).await.map(|()| Did::One)
            };
            let load = format!("{load}, {clients} clients{remark}");
            rows.measure(&load, (0..clients).map(client)).await?;
        }
    }
    Ok(())
}

/// The port of kube-apiserver, and what trusts its certificate.
type Address = (u16, TlsConnector);

/// Writes the files that kube-apiserver needs, and returns its command.
#[allow(deprecated, reason = "the provider with post-quantum algorithms needs a large C library")]
fn prepare(binary: &Path, store: &[u16], folder: &Path) -> Result<(Command, Address)> {
    let own = rcgen::generate_simple_self_signed([HOST.to_owned()])?;
    let key = &own.signing_key;
    std::fs::write(folder.join("tls.crt"), own.cert.pem())?;
    std::fs::write(folder.join("tls.key"), key.serialize_pem() + &key.public_key_pem())?;
    std::fs::write(folder.join("tokens"), format!("{TOKEN},admin,1,system:masters\n"))?;
    let port = process::free_ports(1)?[0];
    let servers: Vec<_> = store.iter().map(|port| format!("http://{HOST}:{port}")).collect();
    let flags = format!(
        "--etcd-servers={} --secure-port={port} --bind-address={HOST} --advertise-address={HOST} \
         --endpoint-reconciler-type=none --tls-cert-file=tls.crt --tls-private-key-file=tls.key \
         --token-auth-file=tokens --service-account-key-file=tls.key \
         --service-account-signing-key-file=tls.key --service-account-issuer=https://{HOST} \
         --service-cluster-ip-range=10.96.0.0/16",
        servers.join(",")
    );
    // A relative path would be looked for in `folder`.
    let mut command = Command::new(binary.canonicalize().unwrap_or_else(|_| binary.to_owned()));
    command.args(flags.split(' ')).current_dir(folder);

    let mut roots = RootCertStore::empty();
    roots.add(own.cert.der().clone())?;
    let mut tls = ClientConfig::builder_with_provider(ring::default_provider().into())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    tls.alpn_protocols = vec![b"h2".to_vec()];
    Ok((command, (port, Arc::new(tls).into())))
}

/// One connection. Clones share it, as the requests of client-go do.
#[derive(Clone)]
struct Api(SendRequest<Bytes>);

impl Api {
    async fn connect((port, tls): &Address) -> Result<Self> {
        let stream = TcpStream::connect((HOST, *port)).await?;
        stream.set_nodelay(true)?;
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(4 << 20).initial_connection_window_size(1 << 30);
        let stream = tls.connect(HOST.try_into()?, stream).await?;
        let (requests, connection) = builder.handshake(stream).await?;
        tokio::spawn(connection);
        Ok(Self(requests))
    }

    /// Posts an object, or else gets the path. Responses are protobuf, as controllers ask for.
    async fn call(&self, path: &str, object: Option<&Value>) -> Result<()> {
        let request = Request::builder()
            .method(if object.is_some() { Method::POST } else { Method::GET })
            .uri(format!("https://{HOST}{path}"))
            .header("authorization", format!("Bearer {TOKEN}"))
            .header("content-type", "application/json")
            .header("accept", "application/vnd.kubernetes.protobuf, */*")
            .body(())?;
        let mut requests = self.0.clone().ready().await?;
        let (response, mut body) = requests.send_request(request, object.is_none())?;
        if let Some(object) = object {
            body.send_data(object.to_string().into(), true)?;
        }
        let mut response = response.await?;
        ensure!(response.status().is_success(), "{path}: {}", response.status());
        while let Some(data) = response.body_mut().data().await {
            response.body_mut().flow_control().release_capacity(data?.len())?;
        }
        Ok(())
    }
}
