//! `cargo x torture`: a longer run of the server's fault injection test with real processes.

use std::path::Path;

use anyhow::{Result, bail};

use crate::cargo::require;
use crate::{flags, long_tests};

/// Cluster sizes and their tests.
const SIZES: [(u64, &str); 2] =
    [(3, "three_processes_are_tortured"), (5, "five_processes_are_tortured")];

/// Command-line options.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Options {
    /// The duration of faults over all clusters, without recovery and final checks.
    pub(crate) seconds: u64,
    /// The seed of the fault schedule.
    pub(crate) seed: u64,
    /// Only the cluster of this size.
    pub(crate) nodes: Option<u64>,
}

impl Default for Options {
    fn default() -> Self {
        Self { seconds: 120, seed: 1, nodes: None }
    }
}

impl Options {
    pub(crate) fn parse(args: &[String]) -> Result<Self> {
        let [seconds, seed, nodes] = flags::numbers(args, ["--seconds", "--seed", "--nodes"])?;
        if nodes.is_some_and(|nodes| SIZES.iter().all(|(size, _)| *size != nodes)) {
            bail!("--nodes is 3 or 5");
        }
        let default = Self::default();
        let (seconds, seed) = (seconds.unwrap_or(default.seconds), seed.unwrap_or(default.seed));
        Ok(Self { seconds, seed, nodes })
    }

    fn tests(&self) -> impl Iterator<Item = &'static str> + use<> {
        let nodes = self.nodes;
        SIZES.into_iter().filter(move |(size, _)| nodes.is_none_or(|n| n == *size)).map(|(_, t)| t)
    }
}

/// Runs the tests. They fail if a guarantee is violated or a cluster does not recover.
pub(crate) fn run(root: &Path, options: Options) -> Result<()> {
    let tests: Vec<&str> = options.tests().collect();
    let each = options.seconds.div_ceil(tests.len() as u64);
    require(
        long_tests::process_tests(root, "--include-ignored --exact")
            .args(tests.iter().map(|test| format!("torture::{test}")))
            .env("ATOLL_TORTURE_SECONDS", each.to_string())
            .env("ATOLL_TORTURE_SEED", options.seed.to_string()),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Options> {
        let words: Vec<String> = text.split_whitespace().map(str::to_owned).collect();
        Options::parse(&words)
    }

    #[test]
    fn options_are_parsed_and_validated() {
        let given = parse("--seed 7 --nodes=5 --seconds 30").expect("they are fine");
        assert_eq!(given, Options { seconds: 30, seed: 7, nodes: Some(5) });
        assert_eq!(given.tests().collect::<Vec<_>>(), ["five_processes_are_tortured"]);
        assert_eq!(parse("").expect("none is needed").tests().count(), 2);
        for wrong in ["--seed", "--seed x", "--nodes 4", "--speed 3", "7"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }
}
