//! A node returns under writes that never pause, in simulated time.

use atoll_sim::catch_up::{ReturnOptions, run};

/// Half of the lighter load. A node that catches up by stopping the writers does not pass.
const PUTS_PER_SECOND_MIN: u64 = 20;

#[test]
fn node_catches_up_while_writes_go_on_and_leaders_change() {
    let failed = (0..24).map(ReturnOptions::new).filter(|options| {
        let cost = run(options);
        println!("{options:?}: {cost:?}");
        !cost.is_ok_and(|it| it.puts >= PUTS_PER_SECOND_MIN * it.duration.as_secs())
    });
    assert_eq!(failed.count(), 0);
}
