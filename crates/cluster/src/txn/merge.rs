//! Puts the results of all parts in the order of the steps, and joins those of a range that reaches
//! over several shards.

use atoll_api::{RangePage, RangeQuery, StepTarget, TxnResult};

use super::Part;
use crate::knobs;

/// One result per step of the whole transaction, from the results of each part.
pub(super) fn merge(parts: &[Part], results: Vec<Vec<TxnResult>>) -> Vec<TxnResult> {
    let pieces = parts.iter().zip(results);
    let pieces =
        pieces.flat_map(|(part, results)| part.origins.iter().zip(&part.op.then).zip(results));
    let mut pieces: Vec<_> = pieces.collect();
    pieces.sort_by_key(|((origin, _), _)| **origin);
    let mut merged = Vec::new();
    for ((origin, step), result) in pieces {
        let Some(earlier) = merged.get_mut(origin.step) else {
            merged.push(result);
            continue;
        };
        match step.describe().target {
            StepTarget::Range(query) => {
                if let (TxnResult::Range(page), TxnResult::Range(next)) = (earlier, result) {
                    extend(page, next, query);
                }
            }
            StepTarget::Delete(_) => {
                if let TxnResult::Delete { deleted, previous } = earlier
                    && let TxnResult::Delete { deleted: count, previous: pairs } = result
                {
                    *deleted += count;
                    previous.extend(pairs);
                }
            }
            // These steps have only one piece.
            StepTarget::Set(_) | StepTarget::Stream(_) | StepTarget::Txn(_) => {}
        }
    }
    merged
}

/// Continues a page with that of the next shard, within the query's limits.
fn extend(page: &mut RangePage, mut next: RangePage, query: &RangeQuery) {
    if page.uncounted.is_some() {
        return;
    }
    if page.more.is_none() {
        let bytes_max = query.bytes_max.unwrap_or(u64::MAX).min(knobs::joined_page_bytes_max());
        let mut bytes: u64 = page.kvs.iter().map(|kv| kv.cost()).sum();
        page.more = next.more;
        for (taken, kv) in (0..).zip(next.kvs) {
            let count = page.kvs.len() as u64;
            if query.limit.is_some_and(|limit| count >= limit) || (bytes >= bytes_max && count > 0)
            {
                if !query.count_total {
                    (next.count, next.uncounted) = (taken, Some(kv.key.clone()));
                }
                page.more = Some(kv.key);
                break;
            }
            bytes += kv.cost();
            page.kvs.push(kv);
        }
    }
    page.count += next.count;
    page.uncounted = next.uncounted;
}
