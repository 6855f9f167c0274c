//! Makes a random subset of the cores' knobs tiny for one run; see [`atoll_base::knob`].

use atoll_base::Rng;
use atoll_base::checksum::crc32c;
use atoll_base::knob::Choose;

use crate::extra::Extra;
use crate::options::Options;

/// With few tiny knobs a run still gets far, and with many their rare branches meet.
const PERCENTAGES: [u64; 3] = [10, 30, 70];

/// Sets the knobs of this thread for a run. Returns the tiny ones, each as `name=value`.
pub(crate) fn shrink(options: &Options) -> Vec<String> {
    let Some(mut rng) = options.rng_for(Extra::Knobs) else { return Vec::new() };
    let percent = *rng.pick(&PERCENTAGES).expect("not empty");
    let seed = rng.next_u64();
    set(&|name| {
        // Each knob has its own random stream, so that a new knob changes no other.
        let mut rng = Rng::new(seed ^ u64::from(crc32c(name.as_bytes())));
        let is_drawn = rng.chance(percent, 100);
        let is_named = options.knobs.as_ref().map(|names| names.iter().any(|it| it == name));
        is_named.unwrap_or(is_drawn).then(|| rng.next_u64())
    })
}

/// Gives all knobs of this thread their production values.
pub(crate) fn reset() {
    set(&|_| None);
}

fn set(choose: Choose<'_>) -> Vec<String> {
    let cores = [
        atoll_raft::knobs::set,
        atoll_replica::knobs::set,
        atoll_state_machine::knobs::set,
        atoll_cluster::knobs::set,
        atoll_node::knobs::set,
    ];
    cores.into_iter().flat_map(|set| set(choose)).collect()
}
