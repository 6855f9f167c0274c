//! Subjects that may be the deliver subject of a JetStream push consumer, until the NATS gateway
//! has looked them up.

use std::collections::BTreeSet;
use std::sync::Mutex;

use atoll_cluster::subjects::check_subject;
use tokio::sync::Notify;

use crate::mutex::lock;

/// Beyond this many subjects, those of all subscriptions are looked up.
const SUBJECTS_MAX: usize = 10_000;

/// The subjects to look up.
pub struct Lookups {
    /// `None`: those of all subscriptions.
    subjects: Mutex<Option<BTreeSet<String>>>,
    added: Notify,
}

impl Default for Lookups {
    fn default() -> Self {
        Self { subjects: Mutex::new(Some(BTreeSet::new())), added: Notify::new() }
    }
}

impl Lookups {
    /// Adds a subject; ignores a pattern with wildcards.
    pub fn add(&self, subject: &str) {
        if check_subject(subject).is_err() {
            return;
        }
        match &mut *lock(&self.subjects) {
            Some(some) if some.len() < SUBJECTS_MAX => _ = some.insert(subject.to_owned()),
            all => *all = None,
        }
        self.added.notify_one();
    }

    /// Adds the subjects of all subscriptions.
    pub fn add_all(&self) {
        *lock(&self.subjects) = None;
        self.added.notify_one();
    }

    /// Waits for subjects and takes them. Cancel safe: yes.
    pub(super) async fn take(&self) -> Option<BTreeSet<String>> {
        self.added.notified().await;
        lock(&self.subjects).replace(BTreeSet::new())
    }
}
