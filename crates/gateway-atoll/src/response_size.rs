//! Keeps responses within the size that gRPC's clients accept by default.

use atoll_base::ordkey::successor;
use atoll_wire::v1 as pb;
use pb::txn_step_result::Result as StepResult;
use prost::Message;
use prost::encoding::encoded_len_varint;

/// The default limit of grpc-js, and of gRPC for Go, Java and C++.
const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// The bytes of a response's list. The rest is for its other fields, such as keys and positions.
const LIST_BYTES_MAX: usize = RESPONSE_BYTES_MAX - (128 << 10);

/// How many of the first items fit into a response; at least one, if there is any.
pub(super) fn fitting<T>(items: &[T], bytes_of: impl Fn(&T) -> usize) -> usize {
    fitting_in(LIST_BYTES_MAX, items, bytes_of)
}

fn fitting_in<T>(bytes_max: usize, items: &[T], bytes_of: impl Fn(&T) -> usize) -> usize {
    let mut total = 0;
    let too_many = items.iter().position(|item| {
        let bytes = bytes_of(item);
        total += 1 + encoded_len_varint(bytes as u64) + bytes;
        total > bytes_max
    });
    too_many.map_or(items.len(), |count| count.max(1))
}

/// Ends a page of a scan where its response is full, and returns the page with the other rows.
pub(super) fn split_page(page: &mut pb::RangeResponse) -> Option<pb::RangeResponse> {
    let bytes_max = LIST_BYTES_MAX.saturating_sub(page.snapshot.len());
    let count = fitting_in(bytes_max, &page.kvs, Message::encoded_len);
    if count == page.kvs.len() {
        return None;
    }
    let kvs = page.kvs.split_off(count);
    let (last, first_other) = (&page.kvs[count - 1].key, &kvs[0].key);
    // A descending scan continues with the keys below `next`.
    let next = if first_other < last { successor(first_other) } else { first_other.clone() };
    page.count = count as u64;
    Some(pb::RangeResponse {
        count: kvs.len() as u64,
        kvs,
        next: page.next.replace(next),
        revision: page.revision,
        staleness_ms: page.staleness_ms,
        shard: page.shard,
        ..Default::default()
    })
}

/// Shortens those pages in a transaction's results that do not reach the end of their range anyway.
/// A complete page stays, since its reader may need all of it at the transaction's revision.
pub(super) fn shorten_results(txn: &mut pb::TxnResponse) {
    let mut excess = txn.encoded_len().saturating_sub(LIST_BYTES_MAX);
    shorten_by(txn, &mut excess);
}

fn shorten_by(txn: &mut pb::TxnResponse, excess: &mut usize) {
    for result in txn.results.iter_mut().rev() {
        match &mut result.result {
            _ if *excess == 0 => return,
            Some(StepResult::Txn(inner)) => shorten_by(inner, excess),
            Some(StepResult::Range(page)) if page.next.is_some() => {
                let before = page.encoded_len();
                shorten_page(page, before.saturating_sub(*excess));
                *excess = excess.saturating_sub(before.saturating_sub(page.encoded_len()));
            }
            _ => {}
        }
    }
}

/// In the result of a transaction, `next` is the first key that is left out, in both directions.
fn shorten_page(page: &mut pb::RangeResponse, bytes_max: usize) {
    let count = fitting_in(bytes_max, &page.kvs, Message::encoded_len);
    let Some(first_other) = page.kvs.get(count).map(|kv| kv.key.clone()) else { return };
    if page.count == page.kvs.len() as u64 {
        page.count = count as u64;
        page.uncounted = Some(first_other.clone());
    }
    page.next = Some(first_other);
    page.kvs.truncate(count);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(keys: &'static str, value_bytes: usize) -> pb::RangeResponse {
        let value = bytes::Bytes::from(vec![0; value_bytes]);
        let kv = |key: &'static str| pb::KeyValue {
            key: key.into(),
            value: value.clone(),
            ..Default::default()
        };
        let kvs: Vec<_> = keys.split(' ').map(kv).collect();
        pb::RangeResponse { count: kvs.len() as u64, kvs, ..Default::default() }
    }

    #[test]
    fn page_is_split_where_its_scan_can_continue() {
        for (keys, next) in [("a b c", "c"), ("c b a", "a\0")] {
            let mut first = page(keys, 1_500_000);
            let mut rest = split_page(&mut first).unwrap();
            assert_eq!((first.kvs.len(), first.count, first.next), (2, 2, Some(next.into())));
            assert_eq!((rest.kvs.len(), rest.count, &rest.next), (1, 1, &None));
            assert_eq!(split_page(&mut rest), None);
        }
    }

    #[test]
    fn row_over_the_limit_is_sent_alone() {
        let mut first = page("a b", 5 << 20);
        let mut rest = split_page(&mut first).unwrap();
        assert_eq!((first.kvs.len(), rest.kvs.len(), split_page(&mut rest)), (1, 1, None));
    }

    #[test]
    fn only_incomplete_results_are_shortened() {
        let incomplete = pb::RangeResponse { next: Some("z".into()), ..page("a b c", 1 << 20) };
        let complete = page("a b", 1 << 20);
        let results = [incomplete, complete.clone()]
            .map(|page| pb::TxnStepResult { result: Some(StepResult::Range(page)) });
        let mut txn = pb::TxnResponse { results: results.to_vec(), ..Default::default() };
        shorten_results(&mut txn);
        assert!(txn.encoded_len() <= RESPONSE_BYTES_MAX);
        assert_eq!(txn.results[1].result, Some(StepResult::Range(complete)));
        let Some(StepResult::Range(first)) = &txn.results[0].result else { panic!() };
        assert_eq!((first.kvs.len(), first.next.clone()), (1, Some("b".into())));
    }
}
