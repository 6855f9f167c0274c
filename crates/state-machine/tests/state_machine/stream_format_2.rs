//! Until a shard's streams are upgraded, every entry must have the result that it has in released
//! builds, since they apply the same log. The digest comes from such a build and never changes.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use crate::support::{Replica, plain_join};
use atoll_api::{
    Command, DeliveryId, JoinOp, LeaseOp, NewMessage, Op, Retention, StreamOp, StreamOptions,
    Worker,
};
use atoll_base::codec::Writer;
use atoll_base::{LeaseId, Rng, Term};
use atoll_state_machine::{Effect, MachineLimits, StreamEffect};
use bytes::Bytes;

const DIGEST: u64 = 1_286_745_774_817_494_444;

/// A random command. Holds and pauses end, and are acknowledged, through `timers`.
fn command(rng: &mut Rng, timers: &[Effect]) -> Op {
    let stream = Bytes::from(*rng.pick(&["work", "work", "log", "work.dead"]).unwrap());
    let consumer = Bytes::from(*rng.pick(&["by key", "plain"]).unwrap());
    let (lease, term) = (LeaseId(rng.range(1, 3)), Term(1));
    let worker = Worker { lease, number: 1 };
    Op::Stream(match (rng.below(40), rng.pick(timers)) {
        (0..=2, _) => {
            return Op::Lease(LeaseOp::Grant { id: Some(lease), ttl_ms: 5000, lock_delay_ms: 0 });
        }
        (3, _) => return Op::Lease(LeaseOp::Revoke { id: lease }),
        (4..=7, _) => {
            let (from, by_key) = (rng.chance(1, 3).then(|| rng.below(20)), consumer == "by key");
            let plain = plain_join(stream, consumer, worker, rng.range(1, 5));
            StreamOp::Join(JoinOp { from, by_key, tries: Some(2), hold_ms: Some(100), ..plain })
        }
        (8, _) => StreamOp::Leave { stream, consumer, worker },
        (9, _) => StreamOp::DeleteConsumer { stream, consumer },
        (choice @ 20.., Some(Effect::Stream(StreamEffect::Held { delivery, .. }))) => {
            let delivery: DeliveryId = delivery.clone();
            match choice {
                ..=23 => StreamOp::EndHold { delivery, term },
                24..=26 => StreamOp::Nak { delivery, pause_ms: None },
                _ => StreamOp::Ack(delivery),
            }
        }
        (20.., Some(Effect::Stream(StreamEffect::Retrying { delivery, .. }))) => {
            StreamOp::EndBackoff { delivery: delivery.clone(), term }
        }
        _ => {
            let message = NewMessage {
                key: rng.below(3).to_string().into(),
                id: rng.chance(1, 3).then(|| rng.below(9).to_string().into()),
                delay_ms: rng.below(2) * rng.below(50_000),
                ..NewMessage::default()
            };
            StreamOp::Publish { stream, messages: vec![message] }
        }
    })
}

#[test]
fn streams_of_format_2_behave_as_in_released_builds() {
    let mut digest = 0_u64;
    for seed in 1..=4 {
        let (mut rng, mut now) = (Rng::new(seed), 100_000);
        let mut replica = Replica::new(MachineLimits::default());
        let (retention, max_messages) = (Retention::Work, Some(1200));
        let work = StreamOptions { retention, max_messages, ..StreamOptions::default() };
        let log = StreamOptions { max_age_ms: Some(60_000), ..StreamOptions::default() };
        for (stream, options) in [("work", work), ("log", log)] {
            let create = StreamOp::Create { stream: stream.into(), options };
            replica.run(now, Command::anonymous(Op::Stream(create)));
        }
        for step in 0..600 {
            now += rng.below(2000);
            let mut op = command(&mut rng, &replica.state_machine.timed());
            if step == 500 || step == 501 {
                // More messages of one key than a consumer opens.
                let messages = vec![NewMessage::default(); 550];
                op = Op::Stream(StreamOp::Publish { stream: "work".into(), messages });
            }
            let mut reply = Writer::default();
            replica.run(now - rng.below(2) * 30_000, Command::anonymous(op)).encode(&mut reply);
            let state = (step % 10 == 9).then(|| replica.hash());
            for part in reply.finish().into_iter().map(u64::from).chain(state) {
                digest = Rng::new(digest ^ part).next_u64();
            }
        }
    }
    assert_eq!(digest, DIGEST);
}
