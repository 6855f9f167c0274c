//! List-append over several shards: each transfer appends its id to a list in both accounts.
//!
//! Balances and versions show how many transfers took effect. The lists show which ones did, so a
//! transfer that was reported as aborted is detected.

use std::collections::BTreeMap;

use atoll_api::KeyValue;
use atoll_base::Happened;
use atoll_cluster::txn::Outcome;

use super::ClientContext;
use super::account_group::{Account, Group};
use super::record::Pair;
use crate::check::Violation;
use crate::check::lists::{self, Append, Ended, Read};
use crate::history::{Stamp, Value};
use crate::value::account_list;

/// The longest list. Runs with small log segments allow 400 bytes of padding.
const ELEMENTS_MAX: usize = 49;

/// The history of all accounts' lists.
#[derive(Default)]
pub(super) struct AccountLists {
    /// The list in each value that was read.
    lists: BTreeMap<Value, Vec<Value>>,
    appends: BTreeMap<Value, ([Account; 2], Append)>,
    reads: BTreeMap<Account, Vec<Read>>,
}

impl AccountLists {
    /// Decodes an account and keeps its list.
    pub(super) fn decode(
        &mut self,
        group: Group,
        kv: &KeyValue,
        ctx: &mut ClientContext<'_>,
    ) -> Option<(Group, Pair)> {
        let pair = group.pair(kv, ctx)?;
        self.lists.insert(pair.value, account_list(&kv.value));
        Some((group, pair))
    }

    /// Returns the lists that a transfer writes; unchanged if one is full. Its id is `called`.
    pub(super) fn append(
        &mut self,
        called: Stamp,
        accounts: [(Group, Pair); 2],
    ) -> [Vec<Value>; 2] {
        let mut lists = accounts.map(|(_, pair)| self.lists[&pair.value].clone());
        if lists.iter().all(|list| list.len() < ELEMENTS_MAX) {
            lists.iter_mut().for_each(|list| list.push(called));
            let append = Append { element: called, called, ended: Ended::Unknown };
            self.appends.insert(called, (accounts.map(|(group, pair)| (group, pair.key)), append));
        }
        lists
    }

    /// Records the outcome of the transaction that began at `called`.
    pub(super) fn on_outcome(&mut self, called: Stamp, outcome: &Outcome, now: Stamp) {
        let Some((_, append)) = self.appends.get_mut(&called) else { return };
        append.ended = match outcome {
            Outcome::Done { succeeded: true, .. } => Ended::Done(now),
            Outcome::Failed(failure, _) if failure.happened != Happened::No => Ended::Unknown,
            _ => Ended::Refused,
        };
    }

    /// Records a read of all accounts, and checks that it saw whole transfers.
    pub(super) fn on_read(
        &mut self,
        (called, answered): (Stamp, Stamp),
        accounts: &[(Group, Pair)],
    ) -> Result<(), Violation> {
        for (group, pair) in accounts {
            let read = Read { called, answered, list: self.lists[&pair.value].clone() };
            self.reads.entry((*group, pair.key)).or_default().push(read);
        }
        lists::check_atomic(accounts.iter().map(|(_, pair)| &self.lists[&pair.value][..]))
    }

    /// Checks the history of each list, up to the read that began at `last_read`.
    pub(super) fn check(&self, last_read: Stamp) -> Result<(), Violation> {
        self.reads.iter().try_for_each(|(account, reads)| {
            let own = self.appends.values().filter(|(accounts, _)| accounts.contains(account));
            let appends = own.map(|(_, append)| match append.ended {
                // No read has to contain it yet.
                Ended::Done(at) if at > last_read => Append { ended: Ended::Unknown, ..*append },
                _ => *append,
            });
            lists::check(&appends.collect::<Vec<_>>(), reads)
        })
    }
}
