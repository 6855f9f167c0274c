//! A node returns under writes that never pause, in simulated time.

use atoll_sim::catch_up::{ReturnOptions, run};

#[test]
fn node_catches_up_while_writes_go_on_and_leaders_change() {
    let failed = (0..24).map(ReturnOptions::new).filter(|options| {
        let cost = run(options);
        println!("{options:?}: {cost:?}");
        cost.is_err()
    });
    assert_eq!(failed.count(), 0);
}
