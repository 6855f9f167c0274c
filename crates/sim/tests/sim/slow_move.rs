//! Snapshots over distant and slow links, in simulated time (REGION-5).

use std::time::Duration;

use atoll_cluster::Protocol;
use atoll_sim::slow_move::{MoveOptions, run, run_beside_busy_shard, run_with_read_replica};

const MB: u64 = 1_000_000;
const PROTOCOLS: [Protocol; 3] = [Protocol::Raft, Protocol::PrimaryBackup, Protocol::Leaderless];

fn options(protocol: Protocol, shard_bytes: u64, bytes_per_second: u64) -> MoveOptions {
    let mut options = MoveOptions::new(shard_bytes, bytes_per_second);
    options.protocol = protocol;
    options
}

#[test]
fn move_at_100_ms_reaches_20_megabytes_per_second() {
    let cost = run(&MoveOptions::new(40 * MB, 125 * MB)).unwrap();
    println!("{cost:?}");
    assert!(cost.duration < Duration::from_secs(2), "{cost:?}");
}

#[test]
fn leaderless_move_has_a_window() {
    let cost = run(&options(Protocol::Leaderless, 16 * MB, 125 * MB)).unwrap();
    println!("{cost:?}");
    // One chunk for each round trip would take six seconds.
    assert!(cost.duration < Duration::from_secs(2), "{cost:?}");
}

#[test]
fn slow_link_carries_little_more_than_the_shard() {
    for protocol in PROTOCOLS {
        let cost = run(&options(protocol, 4 * MB, MB / 4));
        println!("{protocol:?}: {cost:?}");
        let cost = cost.unwrap();
        assert!(cost.chunk_bytes < 5 * MB && cost.duration < Duration::from_secs(20));
    }
}

#[test]
fn shard_that_takes_writes_needs_one_snapshot() {
    for protocol in PROTOCOLS {
        let mut options = options(protocol, 4 * MB, MB / 2);
        options.rate = 200;
        let cost = run(&options);
        println!("{protocol:?}: {cost:?}");
        cost.unwrap();
    }
}

#[test]
fn slow_copy_of_a_quiet_shard_does_not_slow_a_busy_one() {
    for protocol in PROTOCOLS {
        let mut options = options(protocol, MB, MB / 10);
        options.rate = 200;
        assert_eq!(run_beside_busy_shard(&options).err(), None, "{protocol:?}");
    }
}

#[test]
fn read_replica_behind_a_slow_link_slows_no_writer() {
    for protocol in PROTOCOLS {
        let mut options = options(protocol, MB, MB / 4);
        options.rate = 200;
        assert_eq!(run_with_read_replica(&options).err(), None, "{protocol:?}");
    }
}
