//! An ordered map whose copies share their entries.

use std::borrow::Borrow;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use crate::knobs;

type Chunk<K, V> = Arc<Vec<(K, V)>>;

/// An ordered map in sorted chunks, none of them empty.
///
/// A clone takes constant time. The first change after it copies one chunk, and one pointer for
/// each of the others.
#[derive(Clone)]
pub struct SharedMap<K, V>(Arc<Vec<Chunk<K, V>>>);

impl<K, V> SharedMap<K, V> {
    /// The entries, by key.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> + Clone {
        self.0.iter().flat_map(|chunk| chunk.iter()).map(|(key, value)| (key, value))
    }

    /// The values, by key.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }

    /// The entries from the first key for which `is_before` is false to the last one for which
    /// `is_before_end` is true. Both must be true for the smaller keys only.
    pub fn range<A, B>(
        &self,
        is_before: A,
        is_before_end: B,
    ) -> impl DoubleEndedIterator<Item = (&K, &V)> + use<'_, K, V, A, B>
    where
        A: Fn(&K) -> bool,
        B: Fn(&K) -> bool,
    {
        let start = self.position(is_before);
        let end = self.position(is_before_end).max(start);
        let chunks = self.0.iter().enumerate().take(end.0 + 1).skip(start.0);
        let entries = chunks.flat_map(move |(at, chunk)| {
            let from = if at == start.0 { start.1 } else { 0 };
            &chunk[from..if at == end.0 { end.1 } else { chunk.len() }]
        });
        entries.map(|(key, value)| (key, value))
    }

    /// The last entry for whose key `is_before` is true. It must be so for the smaller keys only.
    pub fn last_before(&self, is_before: impl Fn(&K) -> bool) -> Option<(&K, &V)> {
        let (chunk, at) = self.position(is_before);
        let (key, value) = &self.0.get(chunk)?[at.checked_sub(1)?];
        Some((key, value))
    }

    /// The chunk with the last key for which `is_before` is true, and the place after that key.
    fn position(&self, is_before: impl Fn(&K) -> bool) -> (usize, usize) {
        let chunk = self.0.partition_point(|chunk| is_before(&chunk[0].0)).saturating_sub(1);
        (chunk, self.0.get(chunk).map_or(0, |it| it.partition_point(|(key, _)| is_before(key))))
    }

    /// The value of a key.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let (found, value) = self.last_before(|it| it.borrow() <= key)?;
        (found.borrow() == key).then_some(value)
    }
}

impl<K: Ord + Clone, V: Clone> SharedMap<K, V> {
    /// Sets the value of a key.
    pub fn insert(&mut self, key: K, value: V) {
        let (index, at) = self.position(|it| *it <= key);
        let chunks = Arc::make_mut(&mut self.0);
        let Some(chunk) = chunks.get_mut(index).map(Arc::make_mut) else {
            return chunks.push(Arc::new(vec![(key, value)]));
        };
        match chunk[..at].last_mut().filter(|(found, _)| *found == key) {
            Some(entry) => entry.1 = value,
            None => chunk.insert(at, (key, value)),
        }
        if chunk.len() > knobs::map_chunk_max() {
            let upper = chunk.split_off(knobs::map_chunk_max() / 2);
            chunk.shrink_to_fit();
            chunks.insert(index + 1, Arc::new(upper));
        }
    }

    /// Changes the value of a key, starting from the default if there is none.
    pub fn update(&mut self, key: K, change: impl FnOnce(&mut V))
    where
        V: Default,
    {
        // Taken out, so that a value that is itself shared is not copied needlessly.
        let mut value = self.remove(&key).unwrap_or_default();
        change(&mut value);
        self.insert(key, value);
    }

    /// Removes a key and returns its value.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        self.get(key)?;
        let (index, at) = self.position(|it| it <= key);
        let chunks = Arc::make_mut(&mut self.0);
        let (_, value) = Arc::make_mut(&mut chunks[index]).remove(at - 1);
        if chunks[index].is_empty() {
            chunks.remove(index);
        }
        Some(value)
    }
}

impl<K: Ord, V: PartialEq> SharedMap<K, V> {
    /// The keys that only one of the maps has, or whose values differ. Skips shared chunks.
    pub fn differences<'a>(&'a self, other: &'a Self) -> BTreeSet<&'a K> {
        let mut keys = BTreeSet::new();
        if Arc::ptr_eq(&self.0, &other.0) {
            return keys;
        }
        let mut chunks = [self, other].map(|map| map.0.iter().peekable());
        let mut rest: [&[(K, V)]; 2] = [&[], &[]];
        loop {
            let [left, right] = &mut chunks;
            while rest.iter().all(|it| it.is_empty())
                && left.peek().zip(right.peek()).is_some_and(|(a, b)| Arc::ptr_eq(a, b))
            {
                left.next();
                right.next();
            }
            for (rest, chunks) in rest.iter_mut().zip(&mut chunks).filter(|it| it.0.is_empty()) {
                *rest = chunks.next().map_or(&[], |chunk| &chunk[..]);
            }
            let firsts = rest.map(<[_]>::first);
            let Some(key) = firsts.into_iter().flatten().map(|(key, _)| key).min() else {
                return keys;
            };
            if firsts[0] != firsts[1] {
                keys.insert(key);
            }
            for rest in rest.iter_mut().filter(|it| it.first().is_some_and(|it| it.0 == *key)) {
                *rest = &rest[1..];
            }
        }
    }
}

impl<K, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for SharedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || self.iter().eq(other.iter())
    }
}

impl<K: Eq, V: Eq> Eq for SharedMap<K, V> {}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SharedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeMap;

    use atoll_base::Rng;

    use super::*;

    #[test]
    fn behaves_like_a_btree_map_and_keeps_its_copies() {
        let mut rng = Rng::new(1);
        let (mut map, mut model) = (SharedMap::default(), BTreeMap::new());
        for round in 0..200 {
            let (old, old_model) = (map.clone(), model.clone());
            for _ in 0..rng.below(60) {
                let (key, value) = (rng.below(500), rng.below(3));
                // It grows, and then shrinks until chunks vanish.
                if rng.chance(if round < 100 { 1 } else { 19 }, 20) {
                    assert_eq!(map.remove(&key), model.remove(&key));
                } else {
                    map.insert(key, value);
                    model.insert(key, value);
                }
            }
            assert!(map.iter().eq(&model) && old.iter().eq(&old_model));
            let changed = (0..500).filter(|key| model.get(key) != old_model.get(key));
            assert!(map.differences(&old).into_iter().copied().eq(changed));
            let (a, b) = (rng.below(500), rng.below(500));
            assert_eq!(map.get(&a), model.get(&a));
            assert_eq!(map.last_before(|it| *it < a), model.range(..a).next_back());
            let range = || map.range(|it| *it < a, |it| *it < b);
            assert!(range().eq(model.range(a..b.max(a))));
            assert!(range().rev().eq(model.range(a..b.max(a)).rev()));
        }
    }

    /// A value that counts its copies and comparisons.
    struct Counted<'a>(u32, &'a Cell<usize>);

    impl Clone for Counted<'_> {
        fn clone(&self) -> Self {
            self.1.set(self.1.get() + 1);
            Self(self.0, self.1)
        }
    }

    impl PartialEq for Counted<'_> {
        fn eq(&self, other: &Self) -> bool {
            self.1.set(self.1.get() + 1);
            self.0 == other.0
        }
    }

    #[test]
    fn a_change_of_a_copy_visits_one_chunk() {
        let (visits, mut old) = (Cell::new(0), SharedMap::default());
        (0..10_000).for_each(|key| old.insert(key, Counted(0, &visits)));
        let mut new = old.clone();
        new.insert(7_000, Counted(1, &visits));
        assert_eq!(new.differences(&old), [&7_000].into());
        assert!(visits.get() <= 2 * knobs::map_chunk_max(), "{} visits", visits.get());
    }
}
