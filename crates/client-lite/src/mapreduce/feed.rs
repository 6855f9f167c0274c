//! Watches job records.

use std::time::Instant;

use atoll_base::{Code, Failure, Revision, Time};
use atoll_cluster::mapreduce::MapReduceView;

use crate::kv::keyspace::Keyspace;
use crate::kv::watch::Watch;
use crate::rpc::keys::Keys;

/// A view of one job or all jobs, kept current by a watch.
pub struct MapReduceFeed {
    keyspace: Keyspace,
    keys: Keys,
    jobs: MapReduceView,
    /// None until the records were read.
    watch: Option<Watch>,
    /// The view includes all changes up to this revision.
    through: Revision,
    since: Instant,
}

impl MapReduceFeed {
    /// Follows the records in a range of keys.
    pub(super) fn new(keyspace: Keyspace, keys: Keys) -> Self {
        Self {
            keyspace,
            keys,
            jobs: MapReduceView::default(),
            watch: None,
            through: Revision::ZERO,
            since: Instant::now(),
        }
    }

    /// The jobs as of the last [`MapReduceFeed::changed`].
    #[must_use]
    pub fn jobs(&self) -> &MapReduceView {
        &self.jobs
    }

    /// False if the next [`MapReduceFeed::changed`] reads all records, which may take a while.
    #[must_use]
    pub fn is_loaded(&self) -> bool {
        self.watch.is_some()
    }

    /// The current time on the clock that the view uses for attempt durations.
    #[must_use]
    pub fn now(&self) -> Time {
        Time::ZERO.after(self.since.elapsed())
    }

    /// Waits for the next change and applies it. The first call, and the first after a failure,
    /// reads all records.
    ///
    /// Cancel safe: yes.
    ///
    /// # Errors
    /// As a scan, and `Internal` for a record that cannot be read.
    pub async fn changed(&mut self) -> Result<(), Failure> {
        let Some(watch) = &mut self.watch else { return self.read().await };
        let ended = || Err(Failure::new(Code::Internal, "the watch of jobs ended"));
        let changes =
            watch.next().await.unwrap_or_else(ended).inspect_err(|_| self.watch = None)?;
        let now = self.now();
        for event in &changes.events {
            self.jobs.apply(event, now).map_err(undecodable)?;
        }
        self.through = changes.through;
        Ok(())
    }

    /// Waits until the view includes `revision`, which must have changed one of its keys.
    ///
    /// # Errors
    /// As [`MapReduceFeed::changed`].
    pub async fn reach(&mut self, revision: Revision) -> Result<(), Failure> {
        while self.through < revision {
            self.changed().await?;
        }
        Ok(())
    }

    /// Reads all records again.
    ///
    /// # Errors
    /// As [`MapReduceFeed::changed`].
    pub async fn reload(&mut self) -> Result<(), Failure> {
        self.watch = None;
        self.changed().await
    }

    async fn read(&mut self) -> Result<(), Failure> {
        let mut scan = self.keyspace.scan(self.keys.clone());
        let (mut jobs, mut revision) = (MapReduceView::default(), None);
        while let Some(page) = scan.next_page().await? {
            // All pages are read at the same revision.
            revision = Some(page.revision);
            for kv in page.kvs {
                let put = jobs.put(&kv.key, &kv.value, kv.mod_revision, self.now());
                put.map_err(undecodable)?;
            }
        }
        let mut watch = self.keyspace.watch(self.keys.clone());
        if let Some(revision) = revision {
            watch = watch.from(revision.next());
        }
        self.watch = Some(watch.start().await?);
        self.jobs = jobs;
        self.through = revision.unwrap_or_default();
        Ok(())
    }
}

fn undecodable(error: impl std::fmt::Display) -> Failure {
    Failure::new(Code::Internal, format!("a job's record cannot be read: {error}"))
}
