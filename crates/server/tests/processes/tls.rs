//! Certificates from `atoll certs create`, and a cluster that takes no others.

use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

use atoll_client::{Client, Options, Tls};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use crate::auth::{expect, expect_local, nats};
use crate::etcd::program;
use crate::harness::{Cluster, Ports, Process, Signal, eventually, http_get};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const LONG: Duration = Duration::from_secs(60);

/// Makes certificates for the nodes, all on this host, and for one user.
async fn create_certificates(folder: &Path) {
    let folder_text = folder.display().to_string();
    let args = ["certs", "create", &folder_text, "--node=127.0.0.1", "--user=root"];
    let mut process = Process::start(folder, "certs", &args.map(str::to_owned));
    assert_eq!(process.exit_code(LONG).await, 0, "{}", process.said());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_with_certificates_serves_their_owners_and_refuses_others() {
    let certificates = tempfile::tempdir().expect("a temporary folder");
    let strangers = tempfile::tempdir().expect("a temporary folder");
    create_certificates(certificates.path()).await;
    create_certificates(strangers.path()).await;
    let of = |folder: &Path, owner: &str| format!("--tls-dir={}", folder.join(owner).display());
    let mut cluster = Cluster::prepare(3, &[&of(certificates.path(), "127.0.0.1")]);
    cluster.start_all();

    let root = of(certificates.path(), "root");
    eventually("a put is answered", LONG, async || {
        match cluster.run(&["put", "hello", "world", &root]).await {
            (0, _) => Ok(()),
            (_, said) => Err(said),
        }
    })
    .await;
    let (code, said) = cluster.run(&["get", "hello", "--timeout=1"]).await;
    assert_ne!(code, 0, "a client without TLS is refused: {said}");
    let stranger = of(strangers.path(), "root");
    let (code, said) = cluster.run(&["get", "hello", "--timeout=1", &stranger]).await;
    assert_ne!(code, 0, "a certificate of another authority is refused: {said}");
    assert!(said.contains("certificate"), "{said}");

    // Renewed certificates are of the same authority.
    create_certificates(certificates.path()).await;
    cluster.kill_node(1);
    let (code, said) = cluster.run(&["get", "hello", &root]).await;
    assert!(code == 0 && said.contains("world"), "{code}: {said}");

    let Some(etcdctl) = program("etcdctl", "ETCDCTL_BIN") else { return };
    let file = |name: &str| certificates.path().join("root").join(name).display().to_string();
    let run = |args: &[&str]| {
        let output = Command::new(&etcdctl)
            .env("ETCDCTL_API", "3")
            .arg(format!("--endpoints=https://{}", cluster.client_address(2)))
            .arg(format!("--cacert={}", file("ca.crt")))
            .arg(format!("--cert={}", file("tls.crt")))
            .arg(format!("--key={}", file("tls.key")))
            .args(args)
            .output()
            .expect("etcdctl runs");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    assert_eq!(run(&["put", "from", "etcdctl"]), "OK\n");
    let members = run(&["member", "list"]);
    assert!(members.contains("https://") && !members.contains("http://"), "{members}");
}

/// Creates an authority in the cluster's folder, with `127.0.0.1`, `root`, `app`, and `none`, which
/// has only `ca.crt`.
pub(crate) fn create_authority(cluster: &Cluster, name: &str) {
    let line = format!("certs create {name} --node=127.0.0.1 --user=root --user=app");
    expect_local(cluster, &line, 0, "valid until");
    copy(cluster, &format!("{name}/ca.crt"), &format!("{name}/none/ca.crt"));
}

fn copy(cluster: &Cluster, from: &str, to: &str) {
    let to = cluster.folder().join(to);
    fs::create_dir_all(to.parent().expect("a folder")).expect("a new folder");
    fs::copy(cluster.folder().join(from), to).expect("a copy");
}

async fn client(cluster: &Cluster, nodes: &str, folder: &str) -> Client {
    let tls = Tls::load(&cluster.folder().join(folder)).expect("valid certificates");
    let builder = Client::builder().addresses(nodes.split(',')).tls(Some(tls));
    builder
        .options(Options { timeout: LONG, ..Options::default() })
        .connect()
        .await
        .expect("a node")
}

/// Continues a connection with TLS, without a client certificate.
#[allow(deprecated, reason = "the provider that the server uses")]
pub(crate) fn encrypt(
    stream: TcpStream,
    authority: &Path,
) -> impl std::io::Read + std::io::Write + use<> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(authority).expect("a file")).expect("an authority");
    let config = rustls::ClientConfig::builder_with_provider(
        rustls::crypto::ring::default_provider().into(),
    )
    .with_safe_default_protocol_versions()
    .expect("TLS")
    .with_root_certificates(roots)
    .with_no_client_auth();
    let session =
        rustls::ClientConnection::new(config.into(), "localhost".try_into().expect("a name"));
    rustls::StreamOwned::new(session.expect("a session"), stream)
}

/// Runs `work` while `client` writes; each put must succeed and be applied once.
async fn under_load(client: &Client, work: impl Future<Output = ()>) {
    let (keyspace, is_done) = (client.keyspace("default"), Arc::new(AtomicBool::new(false)));
    let stop = is_done.clone();
    let load = tokio::spawn(async move {
        let mut revision = keyspace.put("load", "").await.expect("a put").revision;
        while !stop.load(Relaxed) {
            revision = revision.next();
            assert_eq!(keyspace.put("load", "").await.expect("a put").revision, revision);
        }
    });
    work.await;
    is_done.store(true, Relaxed);
    load.await.expect("no failed call");
}

async fn logged(cluster: &mut Cluster, node: usize, text: &str) {
    eventually(text, LONG, async || {
        cluster.node(node).said().contains(text).ok_or_else(String::new)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_may_use_tls_1_2_and_nodes_may_not() {
    let Some(curl) = program("curl", "CURL_BIN") else { return };
    let mut cluster = Cluster::prepare(1, &["--tls-dir=certs/127.0.0.1"]);
    create_authority(&cluster, "certs");
    cluster.start_all();
    client(&cluster, &cluster.endpoints(), "certs/root").await;
    // `name` is the host that the caller asks for.
    let post = |owner: &str, name: &str, address: &str, route: &str, flags: &[&str]| {
        let mut command = Command::new(&curl);
        command.current_dir(cluster.folder().join("certs").join(owner));
        command.args(["-qsS", "--noproxy", "*", "--tls-max", "1.2", "--cacert", "ca.crt"]);
        if owner != "none" {
            command.args(["--cert", "tls.crt", "--key", "tls.key"]);
        }
        command.args(["--connect-to", &format!("::{address}")]).args(flags);
        let done = command.arg(format!("https://{name}/v3/{route}")).output().expect("curl runs");
        String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned()
    };
    let (at, key) = (cluster.client_address(1), ["-d", r#"{"key":"YQ=="}"#]);
    let check = |said: String, part: &str| assert!(said.contains(part), "{part}: {said}");
    check(post("app", "localhost", &at, "kv/put", &key), "revision");
    check(post("none", "localhost", &at, "kv/put", &key), "a client certificate is required");
    for address in [&at, &cluster.peer_address(1)] {
        check(post("127.0.0.1", "node.atoll", address, "kv/put", &key), "protocol version");
    }

    // With users, a JSON request needs a token, whatever name its certificate has.
    let login = ["-d", r#"{"name":"root","password":"pw"}"#];
    post("root", "localhost", &at, "auth/user/add", &login);
    post("root", "localhost", &at, "auth/user/grant", &["-d", r#"{"user":"root","role":"root"}"#]);
    check(post("root", "localhost", &at, "auth/enable", &["-d", ""]), "header");
    check(post("root", "localhost", &at, "kv/put", &key), "user name is empty");
    let said = post("app", "localhost", &at, "auth/authenticate", &login);
    let token = serde_json::from_str::<serde_json::Value>(&said).expect(&said)["token"].take();
    let header = format!("Authorization: {}", token.as_str().expect(&said));
    check(post("app", "localhost", &at, "kv/put", &[key, ["-H", &header]].concat()), "revision");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_change_from_plain_fails_no_call() {
    let mut cluster = Cluster::start(3, &[]).await;
    create_authority(&cluster, "certs");
    let restart_all = async |cluster: &mut Cluster, insecure: &str| {
        let settings = [("ATOLL_TLS_DIR", "certs/127.0.0.1"), ("ATOLL_INSECURE_LISTEN", insecure)];
        for node in cluster.all() {
            cluster.kill_node(node);
            cluster.set_variables(node, settings.map(|(k, v)| (k.into(), v.into())).to_vec());
            cluster.start_node(node);
            if insecure == "true" {
                // Needs links in both directions, at first with nodes that have no TLS.
                cluster.node_ready(node).await;
                let plain = cluster.client(LONG).await;
                cluster.lead(&plain, node, atoll_client::ShardId::SYSTEM).await;
            }
            client(cluster, &cluster.client_address(node), "certs/root").await;
        }
    };
    under_load(&cluster.client(LONG).await, restart_all(&mut cluster, "true")).await;
    let metrics = http_get(&cluster.http_address(1), "/metrics").unwrap().1;
    assert!(metrics.contains("\natoll_tls_expires_seconds 712"), "825 days");
    let encrypted = client(&cluster, &cluster.endpoints(), "certs/root").await;
    under_load(&encrypted, restart_all(&mut cluster, "false")).await;
    expect(&cluster, "get load", 4, "TLS").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_files_apply_without_restart_and_invalid_ones_do_not() {
    let [mut renewed, mut broken] = [(); 2].map(|()| {
        let mut cluster = Cluster::prepare(1, &["--tls-dir=old/127.0.0.1"]);
        create_authority(&cluster, "old");
        create_authority(&cluster, "new");
        cluster.start_all();
        cluster
    });
    client(&broken, &broken.endpoints(), "old/root").await;
    copy(&broken, "new/127.0.0.1/tls.key", "old/127.0.0.1/tls.key");
    let open = client(&renewed, &renewed.endpoints(), "old/root").await;
    open.keyspace("default").get("load").await.unwrap();
    under_load(&open, async {
        for file in ["ca.crt", "tls.crt", "tls.key"] {
            copy(&renewed, &format!("new/127.0.0.1/{file}"), &format!("old/127.0.0.1/{file}"));
        }
        renewed.send(1, Signal::Hangup);
        logged(&mut renewed, 1, "SIGHUP: reading the certificates again").await;
        logged(&mut renewed, 1, "certificates reloaded").await;
        expect(&renewed, "get load --tls-dir=new/root", 0, "").await;
    })
    .await;
    logged(&mut broken, 1, "does not belong to tls.key; the previous certificates stay").await;
    expect(&broken, "put k v --tls-dir=old/root", 0, "").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_identify_users_and_nodes() {
    let mut ports = Ports::new();
    let address = format!("127.0.0.1:{}", ports.reserve());
    let mut cluster = Cluster::prepare(2, &["--tls-dir=c/127.0.0.1", "--peer-tls-dir=p/127.0.0.1"]);
    cluster.set_variables(1, vec![("ATOLL_NATS_LISTEN".into(), address.clone())]);
    create_authority(&cluster, "c");
    create_authority(&cluster, "p");
    copy(&cluster, "c/ca.crt", "p/root/ca.crt");
    fs::write(cluster.folder().join("pw"), "secret").unwrap();
    cluster.start_all();
    for node in cluster.all() {
        client(&cluster, &cluster.client_address(node), "c/root").await;
    }
    for (line, code, text) in [
        ("get k --tls-dir=c/none", 3, "a client certificate is required"),
        ("get k --tls-dir=p/app", 4, "not signed by an authority in ca.crt"),
        ("get k --tls-dir=p/root", 4, "the other side refused tls.crt"),
        ("auth enable --new-password-file=pw --tls-dir=c/root", 0, "enabled"),
        ("get k --tls-dir=c/app", 3, "user \"app\" does not exist"),
        ("get k --tls-dir=c/127.0.0.1", 3, "does not exist"),
        ("user add app --no-password --as-node --tls-dir=p/127.0.0.1", 0, "added"),
        ("get k --tls-dir=c/app", 3, "user app has no read permission"),
        ("put k v --tls-dir=c/root", 0, ""),
        ("get k --tls-dir=c/none", 3, "log in"),
        ("get k --tls-dir=c/none --user=root --password-file=pw", 0, "v"),
    ] {
        expect(&cluster, line, code, text).await;
    }
    logged(&mut cluster, 1, "TLS handshake failed").await;
    // A user's certificate makes no node, even if the peers' authority has signed it.
    for (folder, is_node) in [("p/app", false), ("p/none", false), ("p/127.0.0.1", true)] {
        let (peer, tls) =
            (cluster.peer_address(1), Tls::load(&cluster.folder().join(folder)).unwrap());
        let token = atoll_transport::link::request_node_token(&peer, Some(&tls)).await;
        assert_eq!(token.is_ok(), is_node, "{folder}");
    }

    let authority = cluster.folder().join("c/ca.crt");
    let mut http = encrypt(TcpStream::connect(cluster.http_address(1)).unwrap(), &authority);
    assert!(nats::exchange(&mut http, "GET /api/cluster HTTP/1.0\r\n\r\n").contains("401"));
    let (stream, info) = nats::connect(&address);
    assert!(info.contains(r#""tls_required":true"#), "{info}");
    assert_eq!(nats::exchange(&mut encrypt(stream, &authority), "PING\r\n"), nats::VIOLATION);
    let mut stream = encrypt(nats::connect(&address).0, &authority);
    let (login, payload) =
        (r#"{"user":"root","pass":"secret","verbose":false}"#, "x".repeat(300_000));
    let sent = format!("CONNECT {login}\r\nSUB a 1\r\nPUB a 300000\r\n{payload}\r\n");
    assert_eq!(nats::exchange(&mut stream, &sent), "MSG a 1 300000");
    assert!(nats::exchange(&mut stream, "") == payload);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn setting_admits_clients_without_a_certificate_until_users_are_enforced() {
    let mut ports = Ports::new();
    let nats_address = format!("127.0.0.1:{}", ports.reserve());
    let mut cluster = Cluster::prepare(2, &["--tls-dir=c/127.0.0.1", "--tls-allow-anonymous"]);
    cluster.set_variables(1, vec![("ATOLL_NATS_LISTEN".into(), nats_address.clone())]);
    create_authority(&cluster, "c");
    fs::write(cluster.folder().join("pw"), "secret").unwrap();
    cluster.start_all();
    for node in cluster.all() {
        client(&cluster, &cluster.client_address(node), "c/none").await;
    }
    let tls = Tls::load(&cluster.folder().join("c/none")).unwrap();
    let token =
        atoll_transport::link::request_node_token(&cluster.peer_address(1), Some(&tls)).await;
    assert!(token.is_err(), "the peer port stays closed");
    // The first line of the answers of NATS, the console and etcd's JSON API.
    let answers = || {
        let authority = cluster.folder().join("c/ca.crt");
        let connect = |address: String| TcpStream::connect(address).unwrap();
        let get = "GET /api/cluster HTTP/1.0\r\nHost: localhost\r\natoll-console: 1\r\n\r\n";
        let put = "POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nContent-Length: 14\r\n\r\n\
            {\"key\":\"YQ==\"}";
        [
            (nats::connect(&nats_address).0, "CONNECT {\"verbose\":false}\r\nPING\r\n"),
            (connect(cluster.http_address(1)), get),
            (connect(cluster.client_address(1)), put),
        ]
        .map(|(stream, request)| nats::exchange(&mut encrypt(stream, &authority), request))
    };
    assert_eq!(answers(), ["PONG", "HTTP/1.0 200 OK", "HTTP/1.1 200 OK"]);
    for (line, code, text) in [
        ("put k v --tls-dir=c/none", 0, ""),
        ("get k", 4, "requires TLS"),
        ("auth enable --observe --new-password-file=pw --tls-dir=c/none", 0, ""),
        ("get k --tls-dir=c/none", 0, "v"),
        ("auth enable --tls-dir=c/root", 0, "enabled"),
        ("get k --tls-dir=c/none", 3, "log in"),
        ("get k --tls-dir=c/none --user=root --password-file=pw", 0, "v"),
    ] {
        expect(&cluster, line, code, text).await;
    }
    let refusals = [nats::VIOLATION, "HTTP/1.0 401 Unauthorized", "HTTP/1.1 400 Bad Request"];
    eventually("node 1 enforces users", LONG, async || {
        let answers = answers();
        (answers == refusals).ok_or_else(|| format!("{answers:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_at_a_wrong_port_is_told_what_listens_there() {
    let mut ports = Ports::new();
    let nats = [(); 2].map(|()| format!("127.0.0.1:{}", ports.reserve()));
    let mut plain = Cluster::prepare(1, &[&format!("--nats-listen={}", nats[0])]);
    let flags = ["--tls-dir=c/127.0.0.1", &format!("--nats-listen={}", nats[1])];
    let mut secure = Cluster::prepare(1, &flags);
    create_authority(&secure, "c");
    plain.start_all();
    secure.start_all();
    plain.node_ready(1).await;
    client(&secure, &secure.endpoints(), "c/root").await;
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let silent_address = silent.local_addr().unwrap().to_string();
    let tls = Tls::load(&secure.folder().join("c/root")).unwrap();
    let cases = [
        (plain.peer_address(1), None, "a peer port"),
        (plain.http_address(1), None, "an HTTP port"),
        (nats[0].clone(), None, "a NATS port"),
        (secure.client_address(1), None, "requires TLS"),
        (plain.client_address(1), Some(&tls), "may have no TLS"),
        (secure.peer_address(1), Some(&tls), "a peer port"),
        (secure.http_address(1), Some(&tls), "the HTTP port"),
        (nats[1].clone(), Some(&tls), "a NATS port"),
        (silent_address.clone(), None, &silent_address),
    ];
    let checks = cases.iter().map(|(address, tls, text)| {
        eventually(text, LONG, async move || {
            let options = Options { timeout: Duration::from_secs(1), ..Options::default() };
            let builder = Client::builder().addresses([address]).tls(tls.cloned());
            let failure = builder.options(options).connect().await.err().expect("no session");
            failure.message.contains(text).ok_or(failure.message)
        })
    });
    futures_util::future::join_all(checks).await;
}

#[test]
fn bad_certificate_files_are_refused_with_the_cause() {
    let cluster = Cluster::prepare(1, &["--tls-dir=bad"]);
    create_authority(&cluster, "c");
    create_authority(&cluster, "other");
    let (now, key) = (SystemTime::now(), rcgen::KeyPair::generate().unwrap());
    for (name, from) in [("expired", now - 2 * DAY), ("future", now + DAY)] {
        let mut params = rcgen::CertificateParams::default();
        (params.not_before, params.not_after) = (from.into(), (from + DAY).into());
        fs::write(cluster.folder().join(name), params.self_signed(&key).unwrap().pem()).unwrap();
    }
    fs::create_dir(cluster.folder().join("bad")).unwrap();
    let serve = cluster.args(1).join(" ");
    expect_local(&cluster, &serve, 2, "bad/ca.crt refused: No such file");
    for (file, content, cause) in [
        ("tls.crt", "expired", "bad/tls.crt refused: valid until 20"),
        ("tls.crt", "future", " UTC, clock is 20"),
        ("tls.crt", "c/ca.key", "holds no certificate"),
        ("tls.key", "c/ca.crt", "holds no unencrypted private key"),
        ("tls.key", "c/ca.key", "does not belong to tls.key"),
        ("ca.crt", "other/ca.crt", "not signed by an authority in ca.crt"),
        ("tls.crt", "c/app/tls.crt", "server authentication"),
    ] {
        for good in ["ca.crt", "tls.crt", "tls.key"] {
            copy(&cluster, &format!("c/127.0.0.1/{good}"), &format!("bad/{good}"));
        }
        copy(&cluster, content, &format!("bad/{file}"));
        expect_local(&cluster, &serve, 2, cause);
    }
    copy(&cluster, "c/127.0.0.1/tls.crt", "bad/tls.crt");
    expect_local(
        &cluster,
        &format!("{serve} --tls-node-name=x.test"),
        2,
        "not valid for name \"x.test\"",
    );
}

/// Writes an authority with this name, which ends in `days`.
fn write_authority(folder: &Path, name: &str, days: u32) {
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name.push(rcgen::DnType::CommonName, name);
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    params.not_after = (SystemTime::now() + DAY * days + DAY / 2).into();
    let key = rcgen::KeyPair::generate().expect("a key");
    let certificate = params.self_signed(&key).expect("a certificate").pem();
    fs::create_dir(folder).expect("a new folder");
    fs::write(folder.join("ca.key"), key.serialize_pem()).expect("a new file");
    fs::write(folder.join("ca.crt"), format!("\u{feff}{certificate}")).expect("a new file");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn authority_limits_the_certificates_that_it_signs() {
    let cluster = Cluster::prepare(1, &[]);
    write_authority(&cluster.folder().join("company"), "Company", 3650);
    expect_local(&cluster, "certs create company --node=db1", 2, "ca.crt refused: it was not");
    assert!(!cluster.folder().join("company/db1").exists());

    write_authority(&cluster.folder().join("old"), "Atoll cluster authority", 2);
    expect_local(&cluster, "certs create old --node=db1 --user=app", 0, "its authority expires");
    fs::write(cluster.folder().join("node.toml"), "node_id = 1\ndata = 'd'\ntls_dir = 'old/db1'")
        .unwrap();
    let (_, report) = cluster.run(&["doctor", "--offline", "--config=node.toml"]).await;
    assert!(report.contains("warn  certificate: expires in 2 days"), "{report}");
    let end = Tls::load(&cluster.folder().join("old/app")).unwrap().expires_at().unwrap();
    assert!(end < SystemTime::now() + DAY * 3);
}

#[test]
fn node_certificates_take_further_names_but_no_port() {
    let cluster = Cluster::prepare(1, &[]);
    expect_local(&cluster, "certs create c --node=db1:7400", 2, "without a port");
    expect_local(&cluster, "certs create c --node=::1 --alt-name=*.lb.lan", 0, "valid until");
    let folder = cluster.folder().join("c/::1");
    Tls::load_node(&folder, &folder, "atoll.lb.lan").unwrap();
    Tls::load_node(&folder, &folder, "atoll.lan").unwrap_err();

    fs::copy(cluster.folder().join("c/ca.crt"), folder.join("tls.crt")).unwrap();
    let error = Tls::load_node(&folder, &folder, "localhost").unwrap_err().to_string();
    assert!(error.contains("tls.crt refused: it belongs to an authority"), "{error}");
    let unsupported = "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n";
    fs::write(folder.join("tls.key"), unsupported).unwrap();
    let error = Tls::load(&folder).unwrap_err().to_string();
    assert!(error.contains("tls.key refused: its type of key is not supported"), "{error}");
}
