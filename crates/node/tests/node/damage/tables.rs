//! A damaged table restarts its node only while the affected replicas have a source (DAMAGE-7).

use super::*;

impl Scene {
    /// Damages the block of the first key, and returns where it is.
    fn damage_first_block(&self) -> (Tree, Bytes) {
        let (tree, key) = self.damage();
        self.engine().repair_values();
        self.engine().damage_table(tree, &key);
        (tree, key)
    }
}

#[test]
fn table_is_rebuilt_exactly_if_its_replica_has_another_voter() {
    let alone = WITH_ONE_COPY.map(|protocol| (protocol, 1));
    let replicated = [(Protocol::Raft, 3), (Protocol::PrimaryBackup, 2), (Protocol::Leaderless, 3)];
    for (protocol, replicas) in alone.into_iter().chain(replicated) {
        let mut scene = Scene::new(protocol, replicas);
        let (tree, key) = scene.damage_first_block();
        assert_eq!(scene.restarts(tree, &key), replicas > 1, "{protocol:?}");
        assert_eq!([scene.get("a"), scene.get("b")], [Err(Code::Damaged), Ok(())]);
    }
}

#[test]
fn table_is_kept_until_another_voter_is_back() {
    for protocol in [Protocol::PrimaryBackup, Protocol::Leaderless] {
        let mut scene = Scene::new(protocol, 2);
        let peer = scene.peers()[0];
        scene.cluster.crash(peer);
        scene.tell_liveness(Input::PeerLiveness { node: peer, alive: false });
        scene.cluster.run(10 * SECOND);
        let (tree, key) = scene.damage_first_block();
        assert!(!scene.restarts(tree, &key), "{protocol:?}");
        scene.cluster.run(70 * SECOND);
        scene.put("b").unwrap();
        assert_eq!(scene.take_rebuild(), None, "{protocol:?}");
        scene.cluster.start(peer);
        scene.tell_liveness(Input::PeerLiveness { node: peer, alive: true });
        scene.cluster.run(20 * SECOND);
        assert!(scene.take_rebuild().is_some(), "{protocol:?}");
    }
}

#[test]
fn only_copy_holds_up_a_rebuild_only_if_that_would_discard_it() {
    for is_unreadable in [false, true] {
        let mut scene = Scene::new(Protocol::Raft, 1);
        scene.damage_nth(1);
        if is_unreadable {
            scene.damage_table("a");
        }
        let tree = Tree::Current(scene.cluster.descriptor(DATA).keyspace);
        scene.engine().damage_table(tree, b"k");
        assert_eq!(scene.restarts(tree, b"k"), !is_unreadable);
    }
}

#[test]
fn only_copy_holds_up_a_rebuild_while_its_damaged_block_is_cached() {
    // The search reads backward, and the large value ends its first page.
    for key in ["a", "c"] {
        let mut scene = Scene::new(Protocol::Raft, 1);
        scene.put_bytes("c", 300 << 10).unwrap();
        let [own, other] =
            [SHARD, DATA].map(|it| Tree::Current(scene.cluster.descriptor(it).keyspace));
        scene.engine().damage_cached_block(own, key.as_bytes());
        scene.engine().damage_table(other, b"k");
        assert!(!scene.restarts(other, b"k"), "{key}");
    }
}
