//! Imports that are large enough to be sorted.

use std::io::{Seek, SeekFrom, Write};
use std::time::Duration;

use atoll_client::Keys;
use serde_json::Value;

use crate::harness::{Cluster, Process, Turn, eventually};

const LONG: Duration = Duration::from_secs(120);

/// Distinct keys, out of order.
fn key(number: u64) -> String {
    format!("{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

fn rows(count: u64, value: &str) -> String {
    let rows = (0..count).map(|number| format!("{},{value}\n", key(number)));
    std::iter::once("key,value\n".to_owned()).chain(rows).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sorted_import_resumes_unless_the_file_has_changed() {
    let _turn = Turn::among_others();
    let cluster = Cluster::start(1, &[]).await;
    let keyspace = cluster.client(LONG).await.keyspace("default");
    let (input, value) = (cluster.folder().join("in.csv"), "v".repeat(4000));
    std::fs::write(&input, rows(12_000, &value)).unwrap();
    let args = ["import", "in.csv", "--endpoints", &cluster.endpoints()].map(str::to_owned);
    let mut import = Process::start(cluster.folder(), "import", &args);
    let progress = cluster.folder().join("in.csv.atoll-import");
    eventually("records are stored", LONG, async || {
        let text = std::fs::read_to_string(&progress).unwrap_or_default();
        let noted: Value = serde_json::from_str(&text).unwrap_or_default();
        noted["progress"]["records"].as_u64().filter(|it| *it > 0).ok_or(text)
    })
    .await;
    import.kill();

    let set_last_byte = |byte| {
        let mut file = std::fs::File::options().write(true).open(&input).unwrap();
        file.seek(SeekFrom::End(-2)).and_then(|_| file.write_all(&[byte])).unwrap();
    };
    set_last_byte(b'x');
    let (code, said) = cluster.run(&["import", "in.csv"]).await;
    assert!(code == 2 && said.contains("the file has changed"), "{said}");
    set_last_byte(b'v');
    let (code, said) = cluster.run(&["import", "in.csv"]).await;
    assert!(code == 0 && said.contains("resuming in key order"), "{said}");
    assert!(said.contains("12000 records imported"), "{said}");
    let all = keyspace.scan(Keys::all()).collect().await.unwrap();
    assert_eq!(all.iter().filter(|it| it.version == 1 && it.value == value).count(), 12_000);
    let names = cluster.folder().read_dir().unwrap().map(|it| it.unwrap().file_name());
    assert_eq!(names.filter(|it| it.to_string_lossy().starts_with("in.csv")).count(), 1);
}
