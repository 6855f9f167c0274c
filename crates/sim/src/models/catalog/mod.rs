//! Simulates administrators who change users, keyspaces and streams at the same time.
//!
//! They run the product's planners on copies of the catalog that may be old. Their transactions
//! arrive in any order, some more than once, and an administrator may stop between two of them.
//! The leader's checks and the state machine are the product's too.
//!
//! Each transaction that commits must do to the catalog what its change does to the `reference` at
//! that moment. After each step, the decisions about a random user are checked (`permissions`).

mod change;
mod joins;
mod permissions;
mod reference;
mod routes;

use std::collections::BTreeSet;

use atoll_api::{Command, KeyEnd, KeyRange, KeyValue, Op, RangeQuery, Reply, TxnOp};
use atoll_base::injected_bug::{InjectedBug, inject};
use atoll_base::{Failure, NodeId, Rng, ShardId, Timestamp};
use atoll_cluster::Catalog;
use atoll_cluster::auth::{Level, Rights};
use atoll_cluster::catalog::check::{change_of, check_change, check_form};
use atoll_cluster::plan::{self, dropped};
use atoll_storage::{Engine, MemEngine};
use bytes::Bytes;

use self::change::{Change, SECRET};
use self::permissions::Caller;
use self::reference::{Reference, agree};
use super::keys::pick;
use super::shard::Shard;
use crate::check::Violation;
use crate::{Options, knobs};

const STEPS: usize = 800;
pub(super) const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// Runs a seed, with an injected bug if the build has them. Returns the number of commits.
///
/// # Errors
/// The first violation.
pub fn run_catalog(seed: u64, injected_bug: Option<InjectedBug>) -> Result<usize, Violation> {
    inject(injected_bug);
    knobs::shrink(&Options::new(seed));
    let (mut rng, mut world) = (Rng::new(seed), World::new());
    let (mut requests, mut steps) = (Rng::new(!seed), Rng::new(!seed ^ 1));
    let result = (0..STEPS).try_for_each(|_| {
        world.step(&mut rng).map_err(|what| Violation::new("catalog", what))?;
        routes::check(&world.catalog, &world.history[world.history.len() - 1].1, &mut steps)
            .map_err(|what| Violation::new("catalog", what))?;
        world.check_user(&mut requests).map_err(|what| Violation::new("permissions", what))
    });
    let mut joins =
        || joins::check(&mut world, &mut rng).map_err(|what| Violation::new("catalog", what));
    let result = result.and_then(|()| joins());
    knobs::reset();
    inject(None);
    result.map(|()| world.history.len())
}

/// The catalog of a new cluster after the transactions that `plan` returns until it has none.
pub(super) fn new_catalog_with(
    plan: impl Fn(&Catalog) -> Result<Option<TxnOp>, Failure>,
) -> Catalog {
    let mut world = World::new();
    while let Some(txn) = plan(&world.catalog).expect("the change has a plan") {
        assert_eq!(world.commit(&txn), Ok(true), "the change commits");
    }
    world.catalog
}

/// A planned transaction on its way to the leader.
#[derive(Clone)]
struct Sent {
    change: Change,
    txn: TxnOp,
    has_more: bool,
    /// The place in the history from which it was planned.
    planned_at: usize,
    /// The place whose users it imports, if it is an import.
    exported_at: usize,
}

struct World {
    shard: Shard,
    /// A node's view, which follows the shard's events.
    catalog: Catalog,
    /// After each commit, the view of `root` and what it means.
    history: Vec<(Catalog, Reference)>,
    sent: Vec<Sent>,
    /// The dropped shards of which a node has deleted its replica.
    deleted: BTreeSet<(NodeId, ShardId)>,
}

impl World {
    fn new() -> Self {
        let shard = Shard::open(ShardId::SYSTEM, KeyRange::ALL, MemEngine::new());
        let (catalog, deleted) = (Catalog::with_pages(), BTreeSet::new());
        let mut world = Self { shard, catalog, history: Vec::new(), sent: Vec::new(), deleted };
        let nodes = NODES.map(|id| plan::BootstrapNode {
            id,
            client_address: format!("node{id}:1"),
            peer_address: format!("node{id}:2"),
            http_address: String::new(),
        });
        let first = plan::bootstrap(1, &nodes).and_then(|txn| world.commit(&txn));
        assert_eq!(first, Ok(true), "the first records are written");
        world.read_back().expect("the first records can be read");
        world
    }

    fn step(&mut self, rng: &mut Rng) -> Result<(), String> {
        if rng.chance(1, 20) {
            return self.clean_up(pick(rng, &NODES));
        }
        if rng.below(6) >= self.sent.len() as u64 {
            let planned_at = self.history.len().saturating_sub(pick(rng, &[1, 1, 1, 2, 5]));
            let exported_at = rng.below(self.history.len() as u64) as usize;
            let exported = self.history[exported_at].0.auth().export();
            let change = Change::random(rng, &self.history[planned_at].0, &exported);
            return self.plan(change, planned_at, exported_at);
        }
        let sent = self.sent.swap_remove(rng.below(self.sent.len() as u64) as usize);
        if rng.chance(1, 10) {
            self.sent.push(sent.clone());
        }
        let is_unfinished = !self.deliver(&sent)? || sent.has_more;
        let holds_record = matches!(sent.change, Change::Publish(_) | Change::DeletePartitions(_));
        if is_unfinished && !holds_record && rng.chance(4, 5) {
            self.plan(sent.change, self.history.len() - 1, sent.exported_at)?;
        }
        Ok(())
    }

    fn plan(
        &mut self,
        change: Change,
        planned_at: usize,
        exported_at: usize,
    ) -> Result<(), String> {
        let (view, before) = &self.history[planned_at];
        let expected = before.after(&change, &self.history[exported_at].1);
        let expected = expected.filter(|_| !before.names_unfit_keyspace(&change));
        let is_rename = matches!(change, Change::Admin(plan::Change::Rename(_)));
        match (change.plan(view), expected) {
            (Err(_), None) => Ok(()),
            (Ok(None), Some(after)) => agree(before, &after, || format!("no plan for {change:?}")),
            // Only the leader refuses to rename a keyspace twice.
            (Ok(Some((txn, has_more))), after) if after.is_some() || is_rename => {
                self.sent.push(Sent { change, txn, has_more, planned_at, exported_at });
                Ok(())
            }
            (found, _) => Err(format!("{change:?} has the plan {found:?} in {before:?}")),
        }
    }

    /// Returns whether the transaction has committed.
    fn deliver(&mut self, sent: &Sent) -> Result<bool, String> {
        let Sent { change, txn, .. } = sent;
        let now = self.history.len() - 1;
        let expected = self.history[now].1.after(change, &self.history[sent.exported_at].1);
        let audited = self.catalog.auth().describe(&txn.then);
        match self.commit(txn) {
            Ok(true) => self.read_back()?,
            Ok(false) if sent.planned_at < now => return Ok(false),
            Err(_) if expected.is_none() => return Ok(false),
            other => return Err(format!("{change:?} ends in {other:?}")),
        }
        let (before, after) = (&self.history[now].1, &self.history[now + 1].1);
        // The rest of a change must lead to the same state as the whole of it.
        let found = match sent.has_more {
            true => after.after(change, &self.history[sent.exported_at].1),
            false => Some(after.clone()),
        };
        agree(&found, &expected, || format!("after {change:?}"))?;
        check_audit(&audited, before, after).map(|()| true)
    }

    /// Lets a node confirm dropped shards, or else deletes the records that all have confirmed.
    fn clean_up(&mut self, node: NodeId) -> Result<(), String> {
        let before = self.catalog.clone();
        let confirmation = dropped::to_confirm(&before, node).and_then(|(through, shards)| {
            self.deleted.extend(shards.iter().map(|it| (node, it.shard)));
            dropped::confirm(&before, node, through)
        });
        let Some(txn) = confirmation.or_else(|| dropped::delete_records(&before)) else {
            return Ok(());
        };
        agree(&self.commit(&txn), &Ok(true), || format!("cleaning up with {txn:?}"))?;
        let mut gone = before.descriptors().filter(|it| self.catalog.shard(it.shard).is_none());
        let early = gone.find(|it| NODES.iter().any(|id| !self.deleted.contains(&(*id, it.shard))));
        agree(&early, &None, || "a shard without a record still has a replica".into())?;
        self.read_back()
    }

    /// Does what the leader of the catalog does. Returns whether the compares have held.
    fn commit(&mut self, txn: &TxnOp) -> Result<bool, Failure> {
        let command = Command::anonymous(Op::Txn(txn.clone()));
        check_form(&command.op)?;
        if let Some(txn) = change_of(&command.op) {
            let holds = |all: &[_]| self.shard.state.check_compares(&self.shard.engine, all);
            check_change(&self.catalog, txn, &holds)?;
        }
        let (reply, events) = self.shard.apply_at(&command, Timestamp(1));
        for event in &events {
            self.catalog.apply(event).expect("the leader has checked the record");
        }
        match reply {
            Reply::Failed(failure) => Err(failure),
            other => Ok(matches!(other, Reply::Txn { succeeded: true, .. })),
        }
    }

    /// Reads the catalog as `root` does, from the node's view and from the shard.
    fn read_back(&mut self) -> Result<(), String> {
        let start = Bytes::from_static(Rights::of_level(Level::Root).catalog_start());
        let from =
            |key| RangeQuery { bytes_max: Some(1 << 20), ..RangeQuery::new(key, KeyEnd::ToEnd) };
        let cached = self.catalog.page(&from(start.clone())).ok_or("the node serves no page")?;
        let (mut stored, mut next) = (Vec::new(), Some(start));
        while let Some(key) = next {
            let page = self.shard.state.range(&*self.shard.engine.view(), &from(key));
            let page = page.map_err(|failure| failure.to_string())?;
            stored.extend(page.kvs);
            next = page.more;
        }
        let records = |kvs: &[KeyValue]| {
            Vec::from_iter(kvs.iter().map(|it| (it.key.clone(), it.value.clone(), it.mod_revision)))
        };
        agree(&records(&cached.kvs), &records(&stored), || "the node's records".into())?;
        let mut view = Catalog::new();
        for kv in &stored {
            view.put(&kv.key, &kv.value, kv.mod_revision).map_err(|error| error.to_string())?;
        }
        view.advance(self.shard.state.revision());
        agree(&view.auth().token_key, &None, || "AUTH-3: root reads the key of tokens".into())?;
        let reference = Reference::of(&view);
        agree(&Reference::of(&self.catalog), &reference, || "the node's view".into())?;
        self.history.push((view, reference));
        Ok(())
    }

    fn check_user(&self, rng: &mut Rng) -> Result<(), String> {
        let (_, reference) = &self.history[self.history.len() - 1];
        let users = Vec::from_iter(reference.users.values());
        let Some(user) = rng.pick(&users) else { return Ok(()) };
        let caller = Caller::new(&self.catalog, reference, user);
        (0..4)
            .try_for_each(|_| caller.check_request(rng))
            .and_then(|()| caller.check_catalog())
            .and_then(|()| caller.check_stream_subjects(rng))
            .and_then(|()| caller.check_subjects(rng))
            .map_err(|what| format!("{what}, for {user:?} in {reference:?}"))
    }
}

/// The audit log names each role and each permission that is granted, and shows no secret.
fn check_audit(text: &str, before: &Reference, after: &Reference) -> Result<(), String> {
    let mut phrases = Vec::new();
    for (name, user) in &after.users {
        let is_new =
            |role: &&String| before.users.get(name).is_none_or(|it| !it.roles.contains(*role));
        phrases.extend(user.roles.iter().filter(is_new).map(|role| format!("granted role {role}")));
    }
    for (name, role) in &after.roles {
        let old = |scope| before.roles.get(name).and_then(|role| role.get(scope));
        for (_, new) in role.iter().filter(|(scope, it)| old(*scope) != Some(it)) {
            phrases.push(format!("granted {} on ", new.action.name()));
            phrases.push(new.subjects().unwrap_or(&new.keyspace).to_owned());
        }
    }
    let is_right = !text.contains(SECRET) && phrases.iter().all(|it| text.contains(it));
    if is_right { Ok(()) } else { Err(format!("the audit log has {text:?} for {phrases:?}")) }
}
