//! The baseline of `benchmark.py`: prints the seconds that the Rust client takes to scan a keyspace.

use std::time::Instant;

use atoll_client::{Client, Failure, Keys};

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let client = Client::connect(std::env::args().skip(1)).await?;
    let snapshot = client.snapshot(["default"]).await?;
    let mut scan = snapshot.keyspace("default")?.scan(Keys::prefix("scan/")).page_keys(8192);
    let start = Instant::now();
    while scan.next_page().await?.is_some() {}
    println!("{}", start.elapsed().as_secs_f64());
    Ok(())
}
