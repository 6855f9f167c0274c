//! Steps on a visible partitioned stream go to its partitions, and no other steps do.

use atoll_api::{DeliveryId, NewMessage, StreamStep, Token, TxnOp, TxnStep};
use atoll_base::Rng;
use atoll_cluster::Catalog;
use atoll_cluster::catalog::partitions::token_with_partition;

use super::reference::{Reference, agree};
use crate::models::keys::{pick, random_key};

/// A publish and the acknowledgement of its delivery must reach the same partition.
pub(super) fn check(catalog: &Catalog, reference: &Reference, rng: &mut Rng) -> Result<(), String> {
    let (all, stream, any) = (catalog.partitioned(), random_key(rng), rng.below(9));
    let parent = pick(rng, &Vec::from_iter(reference.keyspaces.values()));
    let known = parent.partitioned.get(&stream);
    let partition = known.filter(|it| it.1).map(|it| (any % it.0 as u64) as u32);
    let steps = |stream: bytes::Bytes, token| {
        let ack = DeliveryId { stream: stream.clone(), consumer: "c".into(), offset: 1, token };
        let publish = StreamStep::Publish { stream, message: NewMessage::default() };
        [publish, StreamStep::Ack(ack)].map(TxnStep::Stream)
    };
    let sent = steps(stream.clone(), token_with_partition(Token(5), partition.unwrap_or(0)));
    let expected = all.get(parent.id, &stream).zip(partition).map_or([None, None], |(it, at)| {
        steps(it.name_of(&stream, at), Token(5)).map(|step| Some((it.keyspace, step)))
    });
    let nested = TxnStep::Txn(TxnOp { then: sent.to_vec(), ..TxnOp::default() });
    let found = sent.map(|step| all.route(&(parent.id, step), any));
    agree(&found, &expected.map(Ok), || format!("the routes of {stream:?} in {parent:?}"))?;
    let is_nested_refused = all.route(&(parent.id, nested), any).is_err();
    let found = [is_nested_refused, all.check_free(parent.id, &stream).is_err()];
    agree(&found, &[partition.is_some(), known.is_some()], || format!("refusals of {stream:?}"))
}
