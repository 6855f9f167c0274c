//! The guide to the Rust client shows the code of its example, and the example runs.

#[path = "../../../client-lite/examples/guide.rs"]
#[allow(dead_code, reason = "its main is not called")]
mod example;

use crate::harness::Cluster;

#[tokio::test]
async fn example_of_the_guide_runs_twice() {
    let words = |text: &str| text.split_whitespace().collect::<String>();
    let source = words(include_str!("../../../client-lite/examples/guide.rs"));
    for block in include_str!("../../../../docs/rust-client.md").split("```rust").skip(1) {
        let code = block.split("```").next().expect("a block");
        assert!(source.contains(&words(code)), "not in the example: {code}");
    }
    let cluster = Cluster::start(1, &[]).await;
    for _ in 0..2 {
        example::run(&cluster.client_address(1)).await.expect("the example");
    }
}
