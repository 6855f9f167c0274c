//! The table against a list that is searched from end to end.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use atoll_base::{NodeId, Rng};

use super::*;

#[test]
fn patterns_match_by_token() {
    let cases = [
        ("a", "a", true),
        ("a", "a.b", false),
        ("a.b", "a", false),
        ("a.*", "a.b", true),
        ("a.*", "a", false),
        ("a.*", "a.b.c", false),
        ("a.>", "a", false),
        ("a.>", "a.b", true),
        ("a.>", "a.b.c", true),
        (">", "a", true),
        ("*.b.*", "a.b.c", true),
        ("*.b.*", "a.c.c", false),
        ("a.b*", "a.bc", false),
        ("a.b*", "a.b*", true),
    ];
    for (pattern, subject, expected) in cases {
        assert_eq!(
            Pattern::new(pattern).unwrap().matches(subject),
            expected,
            "{pattern} {subject}"
        );
    }
}

#[test]
fn invalid_subjects_get_a_message_with_the_cause() {
    let subject = |text: &str| check_subject(text).unwrap_err().to_string();
    let pattern = |text: &str| Pattern::new(text).unwrap_err().to_string();
    assert_eq!(subject("a..b"), r#"subject "a..b" has an empty token"#);
    for text in ["", ".", "a.", ".a"] {
        assert_eq!(subject(text), pattern(text));
        assert!(subject(text).ends_with("has an empty token"), "{text:?}");
    }
    assert!(subject("a b").contains("whitespace"));
    assert!(pattern("a\0").contains("NUL"));
    assert!(subject("a.*").contains("wildcard"));
    assert_eq!(pattern("a.>.b"), r#"pattern "a.>.b" continues after `>`"#);
    assert_eq!(subject(&"a".repeat(1025)), "subject has 1025 bytes, limit 1024");
    assert!(check_subject(&"a".repeat(1024)).is_ok());
}

#[test]
fn headers_survive_a_round_trip_and_stay_on_their_lines() {
    let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    let headers = Headers::new([pair("Trace", "17"), pair("Trace", "a: b")]).unwrap();
    assert_eq!(headers.encode(), b"NATS/1.0\r\nTrace: 17\r\nTrace: a: b\r\n\r\n");
    assert_eq!(Headers::decode(&headers.encode()).unwrap(), headers);
    assert_eq!(Headers::decode(b"").unwrap().encode(), b"");
    let status = Headers::decode(b"NATS/1.0 503\r\nNats-Subject: a\r\n\r\n").unwrap();
    assert_eq!(status.iter().collect::<Vec<_>>(), [("Nats-Subject", "a")]);
    for (name, value) in [("", "a"), ("a:b", ""), ("a b", ""), ("a", "b\r\nc: d")] {
        assert!(Headers::new([pair(name, value)]).is_err(), "{name:?} {value:?}");
    }
    assert_eq!(Headers::decode(b"HTTP/1.1\r\n\r\n"), Err(HeadersError::Malformed));
    assert_eq!(Headers::decode(b"NATS/1.0\r\nnothing\r\n\r\n"), Err(HeadersError::Malformed));
}

/// Who got a message.
#[derive(Default)]
struct Delivered {
    local: Vec<SubscriptionId>,
    peers: Vec<(NodeId, Vec<String>)>,
    /// These have no space.
    full: BTreeSet<SubscriptionId>,
    lost: Vec<SubscriptionId>,
}

impl Deliver<SubscriptionId> for Delivered {
    fn to_subscription(&mut self, subscription: &SubscriptionId) -> Taken {
        if self.full.contains(subscription) {
            return Taken::Full;
        }
        self.local.push(*subscription);
        Taken::Yes
    }

    fn lost(&mut self, subscription: &SubscriptionId) {
        self.lost.push(*subscription);
    }

    fn to_peer(&mut self, peer: NodeId, queues: &[&str]) -> bool {
        self.peers.push((peer, queues.iter().map(|&q| q.to_owned()).collect()));
        true
    }
}

/// All interests, in a list.
#[derive(Default)]
struct Model {
    local: BTreeMap<SubscriptionId, Interest>,
    peers: BTreeSet<(NodeId, Interest)>,
}

impl Model {
    /// Checks that a message went where it should.
    fn check(&self, subject: &str, delivered: &Delivered) {
        let is_match = |i: &Interest| i.pattern.matches(subject);
        let local = || self.local.iter().filter(|(_, i)| is_match(i));
        let peers = || self.peers.iter().filter(|(_, i)| is_match(i));
        let got: BTreeSet<_> = delivered.local.iter().copied().collect();
        assert_eq!(got.len(), delivered.local.len(), "each at most once");
        let plain = local().filter(|(_, i)| i.queue.is_none()).map(|(id, _)| *id);
        let (in_queue, outside): (BTreeSet<_>, BTreeSet<_>) =
            got.into_iter().partition(|id| self.local[id].queue.is_some());
        assert_eq!(outside, plain.collect());
        let names: BTreeSet<_> = local()
            .map(|(_, i)| i)
            .chain(peers().map(|(_, i)| i))
            .filter_map(|i| i.queue.clone())
            .collect();
        let mut taken: Vec<Arc<str>> =
            in_queue.iter().filter_map(|id| self.local[id].queue.clone()).collect();
        let mut reached = BTreeSet::new();
        for (peer, queues) in &delivered.peers {
            assert!(reached.insert(*peer), "a peer gets one copy");
            for queue in queues {
                let has =
                    |(p, i): &&(NodeId, Interest)| p == peer && i.queue.as_deref() == Some(queue);
                assert!(peers().any(|p| has(&p)), "{peer} has no member of {queue}");
                assert!(local().all(|(_, i)| i.queue.as_deref() != Some(queue)), "local first");
                taken.push(queue.as_str().into());
            }
            let has_plain = peers().any(|(p, i)| p == peer && i.queue.is_none());
            assert!(has_plain || !queues.is_empty());
        }
        assert!(peers().filter(|(_, i)| i.queue.is_none()).all(|(p, _)| reached.contains(p)));
        taken.sort();
        assert_eq!(taken, names.into_iter().collect::<Vec<_>>(), "one per queue");
    }
}

fn random_text(rng: &mut Rng, tokens: &[&str]) -> String {
    let token = |rng: &mut Rng| tokens[rng.below(tokens.len() as u64) as usize];
    let count = 1 + rng.below(4);
    (0..count).map(|_| token(rng)).collect::<Vec<_>>().join(".")
}

fn random_interest(rng: &mut Rng) -> Interest {
    let mut text = random_text(rng, &["a", "b", "c", "*"]);
    if rng.chance(1, 4) {
        text.push_str(".>");
    }
    let queue = rng.chance(1, 2).then(|| ["q", "r"][rng.below(2) as usize].into());
    Interest { pattern: Pattern::new(&text).unwrap(), queue }
}

#[test]
fn table_delivers_as_a_list_would() {
    for seed in 0..60 {
        let mut rng = Rng::new(seed);
        let (mut table, mut model) = (Table::default(), Model::default());
        let connection = ConnectionNumber(1);
        for peer in [2, 3] {
            assert_eq!(table.peer_opened(NodeId(peer), connection), Gap::None);
        }
        let mut told = BTreeSet::new();
        for _ in 0..150 {
            let interest = random_interest(&mut rng);
            let peer = NodeId(2 + rng.below(2));
            let change = match rng.below(5) {
                0 | 1 => {
                    let Interest { pattern, queue } = interest.clone();
                    let (id, change) = table.subscribe(pattern, queue, |id| id);
                    model.local.insert(id, interest);
                    change
                }
                2 => {
                    let ids: Vec<_> = model.local.keys().copied().collect();
                    let Some(id) = ids.get(rng.below(ids.len() as u64) as usize) else { continue };
                    model.local.remove(id);
                    table.unsubscribe(*id)
                }
                3 => {
                    model.peers.insert((peer, interest.clone()));
                    table.peer_changed(peer, connection, [InterestChange::Added(interest)], 0);
                    None
                }
                _ => {
                    let Some((peer, interest)) = model.peers.pop_first() else { continue };
                    let change = InterestChange::Removed(interest);
                    table.peer_changed(peer, connection, [change], 0);
                    None
                }
            };
            match change {
                Some(InterestChange::Added(interest)) => assert!(told.insert(interest)),
                Some(InterestChange::Removed(interest)) => assert!(told.remove(&interest)),
                None => {}
            }
            assert!(told.iter().eq(table.interests()), "peers know what there is");
            assert!(told.iter().eq(&model.local.values().cloned().collect::<BTreeSet<_>>()));
            let subject = random_text(&mut rng, &["a", "b", "c", "d"]);
            let mut delivered = Delivered::default();
            let count = table.matches(&subject).publish(&mut rng, &mut delivered);
            assert_eq!(count, delivered.local.len() + delivered.peers.len());
            model.check(&subject, &delivered);
        }
        for id in model.local.keys() {
            table.unsubscribe(*id);
        }
        for peer in [2, 3] {
            assert_eq!(table.peer_closed(NodeId(peer), connection), Gap::None);
        }
        assert!(table.is_empty(), "patterns without subscriptions are removed");
    }
}

#[test]
fn full_member_of_a_queue_loses_only_what_no_other_takes() {
    let mut table = Table::default();
    let mut subscribe = |queue: Option<&str>| {
        table.subscribe(Pattern::new("a").unwrap(), queue.map(Into::into), |id| id).0
    };
    let (first, second, plain) = (subscribe(Some("q")), subscribe(Some("q")), subscribe(None));
    let publish = |full: &[SubscriptionId]| {
        let full = full.iter().copied().collect();
        let mut delivered = Delivered { full, ..Delivered::default() };
        let count = table.matches("a").publish(&mut Rng::new(1), &mut delivered);
        assert_eq!(count, 2, "a full buffer is no missing responder");
        (delivered.local, delivered.lost)
    };
    assert_eq!(publish(&[first]), (vec![plain, second], vec![]));
    assert_eq!(publish(&[first, second]), (vec![plain], vec![first]));
    assert_eq!(publish(&[plain, second]), (vec![first], vec![plain]));
}

#[test]
fn interest_of_a_replaced_connection_does_not_count() {
    let mut table: Table<SubscriptionId> = Table::default();
    let (peer, old, new) = (NodeId(2), ConnectionNumber(1), ConnectionNumber(2));
    let added = |text| {
        [InterestChange::Added(Interest { pattern: Pattern::new(text).unwrap(), queue: None })]
    };
    let _ = table.peer_opened(peer, old);
    table.peer_changed(peer, old, added("a"), 5);
    assert_eq!(table.taken_in(peer), Some((old, 5)));
    let _ = table.peer_opened(peer, new);
    table.peer_changed(peer, new, added("b"), 1);
    table.peer_changed(peer, old, added("c"), 6);
    assert_eq!(table.taken_in(peer), Some((new, 1)));
    let _ = table.peer_closed(peer, old);
    let reached =
        |subject| table.matches(subject).publish(&mut Rng::new(1), &mut Delivered::default());
    assert_eq!((reached("a"), reached("b"), reached("c")), (0, 1, 0));
}

#[test]
fn flush_waits_for_peers_that_may_be_there() {
    let mut table = Table::default();
    let (first, second) = (NodeId(2), NodeId(3));
    let connection = ConnectionNumber(7);
    table.subscribe(Pattern::new("a").unwrap(), None, |id| id);
    let number = table.changes();
    assert!(table.is_confirmed(number), "there is no peer");
    table.peer_alive(first, true);
    assert!(!table.is_confirmed(number));
    let mut gaps = Vec::new();
    gaps.push(table.link_opened(first, connection));
    gaps.push(table.link_confirmed(first, ConnectionNumber(6), number));
    assert!(!table.is_confirmed(number), "that was about an older connection");
    gaps.push(table.link_confirmed(first, connection, number));
    assert!(table.is_confirmed(number));
    gaps.push(table.link_opened(second, connection));
    assert!(!table.is_confirmed(number));
    gaps.push(table.link_closed(second));
    table.subscribe(Pattern::new("b").unwrap(), None, |id| id);
    assert!(!table.is_confirmed(table.changes()));
    gaps.push(table.link_closed(first));
    assert!(!table.is_confirmed(table.changes()), "it is there, and about to be connected");
    table.peer_alive(first, false);
    assert!(table.is_confirmed(table.changes()));
    assert_eq!(gaps, [Gap::None; 6], "no peer could send anything");
}

#[test]
fn gap_is_reported_at_start_and_end() {
    let mut table: Table<SubscriptionId> = Table::default();
    let (peer, to, from) = (NodeId(2), ConnectionNumber(1), ConnectionNumber(2));
    table.subscribe(Pattern::new("a").unwrap(), None, |id| id);
    assert_eq!(table.peer_opened(peer, from), Gap::None);
    assert_eq!(table.link_opened(peer, to), Gap::None);
    assert_eq!(table.link_confirmed(peer, to, 1), Gap::None, "it knows of nothing yet");
    assert_eq!(table.link_confirmed(peer, to, 2), Gap::Unknown, "messages come from now on");
    assert_eq!(table.link_confirmed(peer, to, 3), Gap::None);
    assert_eq!(table.peer_closed(peer, from), Gap::Unknown);
    assert_eq!(table.link_closed(peer), Gap::None, "that is known");
    assert_eq!(table.link_opened(peer, to), Gap::None);
    assert_eq!(table.peer_opened(peer, from), Gap::None);
    assert_eq!(table.link_confirmed(peer, to, 2), Gap::Unknown);
    assert_eq!(table.peer_opened(peer, ConnectionNumber(3)), Gap::Unknown, "a new one replaces it");
}
