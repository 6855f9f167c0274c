//! A command that succeeds has a complete and right result.

use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use crate::cli::{cluster, shell};
use crate::harness::{Cluster, Process};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_of_one_key_stop_an_import_and_a_job() {
    let cluster = Cluster::start(1, &["--job-folders=/"]).await;
    let (sh, sales) = (shell(&cluster), "name,amount\nacme,5\napex,1\napex,1\nacme,7\n");
    sh.write("sales.csv", sales);
    let import = "import sales.csv --key name --value amount";
    sh.refuses(import, 2, "lines 2 and 5 give the key \"acme\" different values");
    assert_eq!(sh.does("scan --count"), "0\n");
    let piped = ["import", "-", "--key=name", "--value=amount", "--format=csv"];
    sh.fails_with(&piped, sales.as_bytes(), 2, &["--last-wins"]);
    sh.does(&format!("{import} --last-wins"));
    assert_eq!(sh.does("get acme").trim(), "7");
    sh.refuses("export all.csv.gz", 2, "does not compress");

    let job = "job run sort --input sales.csv --key name --value amount --output keyspace:sorted --attempts 1";
    assert!(
        sh.run(&Vec::from_iter(job.split(' '))).err.contains("4 lines, but only 2 different keys")
    );
    sh.refuses("scan -k sorted", 1, "sorted");
    sh.does(&format!("{job} --last-wins"));
    assert_eq!(sh.does("scan -k sorted --count"), "2\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_stops_at_input_that_it_misreads() {
    let cluster = cluster().await;
    let sh = shell(&cluster);
    sh.write("sales.csv", "name,amount\nacme,5\n");
    sh.write("rows.jsonl", "{\"id\":null,\"v\":\"a\"}\n");
    sh.write("more.jsonl", "{\"id\":null,\"v\":\"b\"}\n");
    let count = "job local count --input sales.csv";
    let join = "job local join --input rows.jsonl --input more.jsonl --key id --value v";
    sh.refuses(count, 2, "seems to be a table");
    sh.refuses(join, 6, "would match the null keys");
    assert!(sh.does(&format!("{count} --as-is")).contains("acme,5\t1"));
    assert_eq!(sh.does(&format!("{join} --as-is")), "null\ta\tb\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_is_private_has_no_formula_and_keeps_every_byte() {
    let cluster = cluster().await;
    let (sh, client) = (shell(&cluster), cluster.client(Duration::from_secs(60)).await);
    let pairs: [(&str, &[u8]); 7] = [
        ("'a", b"=1+1"),
        ("'b", b"'plain"),
        ("@c", b"'quoted"),
        (" +d e", b" -x, \"y\" "),
        ("e", b"=\xff"),
        ("f", b"\xf8a"),
        ("g", b"-1.5"),
    ];
    for (key, value) in pairs {
        client.keyspace("default").put(key, value).await.unwrap();
    }
    for (at, flags) in ["a.csv", "a.tsv", "b.csv --base64"].into_iter().enumerate() {
        sh.does(&format!("export {flags}"));
        let path = sh.folder.join(flags.split(' ').next().unwrap());
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        let text = String::from_utf8_lossy(&std::fs::read(path).unwrap()).replace('"', "");
        let mut cells = text.split([',', '\t', '\n']).map(str::trim);
        assert!(!cells.any(|it| it.starts_with(['=', '@', '+'])), "{text}");
        sh.does(&format!("keyspace create copy{at}"));
        sh.does(&format!("import {flags} -k copy{at}"));
        assert_eq!(sh.does(&format!("export -k copy{at}")), sh.does("export"), "{text}");
    }

    let lease = sh.json(&["lease", "grant", "1h"])["lease"].as_str().unwrap().to_owned();
    sh.does(&format!("put worker alive --lease {lease}"));
    sh.refuses("export leased.jsonl", 2, "--lease-times or --ignore-leases");
    assert!(!sh.folder.join("leased.jsonl").exists());
    assert!(sh.does("export --lease-times").contains("atoll_expires_at"));
    assert!(!sh.does("export --ignore-leases").contains("atoll_expires_at"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_that_lacks_a_keyspace_is_restored_only_on_request() {
    let cluster = cluster().await;
    let (sh, client) = (shell(&cluster), cluster.client(Duration::from_secs(60)).await);
    sh.does("keyspace create shop");
    let missing = [("shop".to_owned(), "it is unavailable".to_owned())].into();
    let backup = client.backup(sh.folder.join("vault/one")).allow_missing(missing);
    backup.create(atoll_client::backup::Interrupted::Continue).await.unwrap();
    assert_eq!(sh.json(&["backup", "list", "vault"])["state"], "incomplete");
    for line in ["backup verify vault/one", "backup restore vault/one"] {
        let ran = sh.run(&Vec::from_iter(line.split(' ')));
        assert!(ran.code != 0 && ran.err.contains("lacks keyspace shop"), "{}", ran.err);
    }
    sh.does("backup restore vault/one --allow-incomplete");
    sh.does("backup restore vault/one --keyspace default --replace");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_refuses_a_variable_that_it_does_not_know() {
    let mut cluster = Cluster::prepare(1, &[]);
    for (wrong, right) in [("ATOLL_BOOSTRAP", "ATOLL_BOOTSTRAP"), ("ATOLL_TLSDIR", "ATOLL_TLS_DIR")]
    {
        let mut node =
            Process::start_with(cluster.folder(), wrong, &cluster.args(1), &[(wrong, "x")]);
        assert_eq!(node.exit_code(Duration::from_secs(60)).await, 2);
        assert!(
            node.said().contains(&format!("{wrong} is no setting; the nearest one is {right}")),
            "{}",
            node.said()
        );
    }
    let allowed =
        ["ENDPOINTS", "PORT", "PORT_7400_TCP_ADDR", "SERVICE_HOST", "PEERS_SERVICE_PORT_HTTP"];
    cluster.set_variables(1, allowed.map(|it| (format!("ATOLL_{it}"), "x".to_owned())).into());
    cluster.start_all();
    cluster.ready().await;
}
