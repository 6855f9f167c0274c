//! The pages of a leaderless list have no gap and no overlap, although its items change between them.
//!
//! A cursor is opaque. But it lies after each item of the page that returned it, and not after the
//! first item that this page left out.

use std::collections::BTreeMap;

use atoll_state_machine::knobs;
use atoll_state_machine::versions::{ListPage, ListQuery};
use bytes::Bytes;

/// What is known of the cursors of one list, whose items are ordered by names of type `N`.
#[derive(Default)]
pub(super) struct Pages<N> {
    cursors: BTreeMap<Bytes, Place<N>>,
}

/// The names between which a cursor lies.
#[derive(Clone, Default)]
struct Place<N> {
    last_before: Option<N>,
    first_after: Option<N>,
}

impl<N: Ord + Clone + Default> Pages<N> {
    /// Whether `page` is the part of the whole list `wanted` that the query's cursor asks for.
    pub(super) fn is_part<T: PartialEq>(
        &mut self,
        query: &ListQuery,
        page: &ListPage<T>,
        wanted: &[(Bytes, T)],
        name: impl Fn(&(Bytes, T)) -> N,
    ) -> bool {
        let (earliest, latest) = match self.cursors.get(&query.cursor) {
            None if query.cursor.is_empty() => (0, 0),
            None => return false,
            Some(Place { last_before, first_after }) => (
                wanted.partition_point(|it| Some(name(it)) <= *last_before),
                wanted.partition_point(|it| first_after.as_ref().is_none_or(|at| name(it) < *at)),
            ),
        };
        let fits = |start: &usize| match page.next {
            Some(_) => wanted[*start..].starts_with(&page.items),
            None => wanted[*start..] == page.items,
        };
        let Some(start) = (earliest..=latest).rev().find(fits) else { return false };
        if let Some(cursor) = &page.next {
            if *cursor <= query.cursor || !are_pages_tiny() {
                return false;
            }
            let place = self.cursors.entry(cursor.clone()).or_default();
            place.last_before = place.last_before.take().max(page.items.last().map(&name));
            let left_out = wanted.get(start + page.items.len()).map(&name);
            place.first_after = place.first_after.take().into_iter().chain(left_out).min();
        }
        true
    }
}

/// Otherwise the few items of a run fit into one page.
fn are_pages_tiny() -> bool {
    knobs::items_per_page().min(knobs::item_bytes_per_page()) < 100
}
