//! Finds the consumers whose filters match a subject, without trying each filter.
//!
//! The filters are sorted, so those that begin with the same tokens are adjacent. A search narrows
//! the list token by token, once for the subject's token and once for `*`.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::stream::consumers::consumer::Consumer;

/// A filter, and the name of its consumer.
type Entry = (Bytes, Bytes);

/// The filters of a stream's consumers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct FilterIndex(Vec<Entry>);

/// The filters that share their first `matched` bytes.
#[derive(Clone, Copy)]
struct Candidates<'a> {
    entries: &'a [Entry],
    matched: usize,
}

impl FilterIndex {
    pub(crate) fn of(consumers: &BTreeMap<Bytes, Consumer>) -> Self {
        let mut entries = Vec::new();
        for (name, consumer) in consumers {
            let filters = consumer.pull.as_ref().map_or(&[][..], |pull| &pull.options.filters);
            let everything = filters.is_empty().then(|| Bytes::from_static(b">"));
            entries.extend(filters.iter().cloned().chain(everything).map(|it| (it, name.clone())));
        }
        atoll_base::work::add(entries.len());
        entries.sort_unstable();
        Self(entries)
    }

    /// The name of the consumer of each matching filter. Calls `on_step` for each step of the search.
    pub(crate) fn matching(
        &self,
        subject: &[u8],
        on_step: impl Fn(),
    ) -> impl Iterator<Item = &Bytes> {
        let all = Candidates { entries: &self.0, matched: 0 };
        let mut pending = vec![(all, subject.split(|byte| *byte == b'.').peekable())];
        let steps = std::iter::from_fn(move || {
            let (candidates, mut tokens) = pending.pop()?;
            on_step();
            let token = tokens.next()?;
            let mut found = [candidates.followed_by(b">").complete(), &[], &[]];
            let patterns = [&b"*"[..]].into_iter().chain((token != b"*").then_some(token));
            for (pattern, found) in patterns.zip(&mut found[1..]) {
                let narrowed = candidates.followed_by(pattern);
                let longer = narrowed.followed_by(b".");
                if tokens.peek().is_none() {
                    *found = narrowed.complete();
                } else if !longer.entries.is_empty() {
                    pending.push((longer, tokens.clone()));
                }
            }
            Some(found)
        });
        steps.flatten().flatten().map(|(_, consumer)| consumer)
    }
}

impl<'a> Candidates<'a> {
    fn followed_by(self, bytes: &[u8]) -> Self {
        let Self { entries, matched } = self;
        let later = &entries[entries.partition_point(|(filter, _)| &filter[matched..] < bytes)..];
        let count = later.partition_point(|(filter, _)| filter[matched..].starts_with(bytes));
        Self { entries: &later[..count], matched: matched + bytes.len() }
    }

    /// The filters that have no further bytes.
    fn complete(self) -> &'a [Entry] {
        &self.entries[..self.entries.partition_point(|(filter, _)| filter.len() == self.matched)]
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use atoll_api::pull_op::matches;
    use atoll_base::Rng;

    use super::*;

    #[test]
    fn filter_index_finds_exactly_the_matching_filters() {
        let mut rng = Rng::new(1);
        let mut random = || {
            let tokens = ["a", "ab", "a-", "", "*", "*a", ">", ">a"];
            let picked = (0..=rng.below(4)).map(|_| *rng.pick(&tokens).unwrap());
            Bytes::from(picked.collect::<Vec<_>>().join("."))
        };
        let filters: BTreeSet<_> = (0..600).map(|_| random()).collect();
        let index = FilterIndex(filters.iter().map(|it| (it.clone(), it.clone())).collect());
        for subject in (0..600).map(|_| random()) {
            let expected = BTreeSet::from_iter(filters.iter().filter(|it| matches(it, &subject)));
            assert_eq!(
                BTreeSet::from_iter(index.matching(&subject, || ())),
                expected,
                "{subject:?}"
            );
        }
    }
}
