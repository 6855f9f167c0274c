//! Counts what a put costs in large clusters: `cargo run --profile sim -p atoll-sim --example scale
//! -- [sizes=3,6,12,24,48] [nodes=200] [shards=9998] [zones=10] [rate=100] [seed=1]`.
//!
//! The first table has clusters of `sizes` nodes with eight shards per node. In the second, one
//! grows to `nodes` and loses a zone. `sizes=` and `nodes=0` leave a table out.
//! With those of `system` and `default`, 9,998 shards are the most that a cluster can have.

use std::process::ExitCode;

use atoll_sim::scale::{Measurement, ScaleOptions, grow_and_lose_zone, steady};

/// The server's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let Err(error) = run() else { return ExitCode::SUCCESS };
    eprintln!("{error}");
    ExitCode::FAILURE
}

fn run() -> Result<(), String> {
    let (mut sizes, mut options) = (vec![3, 6, 12, 24, 48], ScaleOptions::new(200, 9_998));
    for arg in std::env::args().skip(1) {
        let number = |text: &str| text.parse::<usize>().map_err(|error| format!("{arg}: {error}"));
        match arg.split_once('=').unwrap_or_default() {
            ("sizes", list) => {
                sizes = list.split_terminator(',').map(number).collect::<Result<_, _>>()?
            }
            ("nodes", value) => options.nodes = number(value)?,
            ("shards", value) => options.shards = number(value)?,
            ("zones", value) => options.zones = number(value)?,
            ("rate", value) => options.rate = number(value)? as u64,
            ("seed", value) => options.seed = number(value)? as u64,
            _ => return Err(format!("unknown argument {arg}")),
        }
    }
    if !sizes.is_empty() {
        println!("8 shards per node\n{}", Measurement::HEADER);
    }
    for nodes in sizes {
        let mut options = options;
        (options.nodes, options.shards) = (nodes, 8 * nodes);
        let phases = steady(&options).map_err(|it| it.to_string())?;
        phases.iter().for_each(|phase| println!("{phase}"));
    }
    if options.nodes > 0 {
        println!("\n{} shards in {} zones\n{}", options.shards, options.zones, Measurement::HEADER);
        grow_and_lose_zone(&options, |phase| println!("{phase}")).map_err(|it| it.to_string())?;
    }
    Ok(())
}
