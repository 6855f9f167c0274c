//! The keyspaces in which a backup looks for streams: the visible ones, and the hidden keyspace of
//! each stream with partitions.

use std::collections::BTreeSet;

use atoll_api::stream_home;
use atoll_cluster::Catalog;
use atoll_cluster::catalog::partitions::Partitions;

use super::transfer::Backup;
use crate::{Bytes, Failure};

/// How often the search for a snapshot starts over to include streams with partitions that were
/// just created. After that they can only become fewer, so the search ends.
const ATTEMPTS_MAX: usize = 10;

pub(super) struct StreamSources<'a> {
    pub(super) transfer: &'a Backup,
    pub(super) visible: &'a [String],
    /// The catalog of the last refresh.
    pub(super) catalog: Catalog,
    /// The partitioned streams of the visible keyspaces.
    pub(super) partitioned: Vec<Partitions>,
    /// The partitioned streams that were created too late to be saved.
    pub(super) left_out: Vec<Partitions>,
    attempts: usize,
}

impl<'a> StreamSources<'a> {
    pub(super) async fn read(transfer: &'a Backup, visible: &'a [String]) -> Result<Self, Failure> {
        let (catalog, partitioned, left_out) = (transfer.client.catalog(), Vec::new(), Vec::new());
        let mut sources = Self { transfer, visible, catalog, partitioned, left_out, attempts: 0 };
        sources.refresh().await?;
        Ok(sources)
    }

    pub(super) fn keyspaces(&self) -> BTreeSet<String> {
        let hidden = self.partitioned.iter().map(Partitions::keyspace_name);
        self.visible.iter().cloned().chain(hidden).collect()
    }

    /// Whether the search for a snapshot that has just ended must be repeated, because it may have
    /// missed a new stream or failed at a deleted one.
    pub(super) async fn must_search_again(&mut self) -> Result<bool, Failure> {
        let has_changed = self.refresh().await?;
        self.attempts += usize::from(has_changed);
        Ok(has_changed)
    }

    /// Reads the catalog. Returns whether the partitioned streams to save have changed.
    pub(super) async fn refresh(&mut self) -> Result<bool, Failure> {
        let catalog = self.transfer.client.newest_catalog().await?;
        let ids = self.visible.iter().filter_map(|name| Some(catalog.keyspace(name)?.record.id));
        let all = ids.flat_map(|id| catalog.partitioned().visible_in(id)).cloned();
        let is_saved =
            |it: &Partitions| self.attempts < ATTEMPTS_MAX || self.partitioned.contains(it);
        let (saved, left_out): (Vec<_>, Vec<_>) = all.partition(is_saved);
        (self.catalog, self.left_out) = (catalog, left_out);
        Ok(std::mem::replace(&mut self.partitioned, saved) != self.partitioned)
    }

    /// Whether to save an ordinary stream. Two concurrent creations of one name may have left one
    /// beside a stream with partitions.
    pub(super) fn is_saved(&self, keyspace: &str, stream: &Bytes) -> bool {
        let id = self.catalog.keyspace(keyspace).map(|it| it.record.id);
        let hides = |it: &Partitions| Some(it.parent) == id && it.stream == stream_home(stream);
        let is_hidden = self.partitioned.iter().any(hides);
        if is_hidden {
            let name = stream.escape_ascii();
            self.transfer.note(format!("{name}: only the stream with partitions is saved"));
        }
        !is_hidden
    }
}
