//! The registry of simulated clients of all workloads. Events address them by number.

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_api::Unsettled;
use atoll_base::{Revision, Rng, ShardId};
use atoll_state_machine::MachineLimits;

use crate::check::shares::LOCKS_MAX;
use crate::client::account_group::Group;
use crate::client::agent::Agent;
use crate::client::appender::Appender;
use crate::client::contenders::Contenders;
use crate::client::control_user::ControlUser;
use crate::client::controller::Controller;
use crate::client::guarded_writer::{GuardedWriter, Writes};
use crate::client::holder::Holder;
use crate::client::importer::Importer;
use crate::client::leaderless_user::LeaderlessUser;
use crate::client::load::Load;
use crate::client::long_deleter::{LongDeleter, STEP_KEYS};
use crate::client::named_job_user::NamedJobUser;
use crate::client::one_shots::OneShots;
use crate::client::operator::Operator;
use crate::client::prober::Prober;
use crate::client::pull_user::PullUser;
use crate::client::puller::Puller;
use crate::client::range_user::{RangeUser, USERS, key_of};
use crate::client::range_watcher::RangeWatcher;
use crate::client::recreator::Recreator;
use crate::client::redriver::Redriver;
use crate::client::remover::Remover;
use crate::client::reserver::Reserver;
use crate::client::scrubber::Scrubber;
use crate::client::semaphore_user::SemaphoreUser;
use crate::client::sequential::{Name, Sequential};
use crate::client::share_user::ShareUser;
use crate::client::ticket_user::TicketUser;
use crate::client::time_user::TimeUser;
use crate::client::trader::Trader;
use crate::client::watcher::SimWatcher;
use crate::client::worker::StreamUsers;
use crate::client::{Client, ClientContext};
use crate::extra::Extra;
use crate::faults::Fault;
use crate::mix::Mix;
use crate::options::Options;
use crate::script::Script;
use crate::shell::Shell;
use crate::value::{KEYS_END, RECREATED, SEMAPHORE};

/// All agents, in the order of their numbers.
#[derive(Default)]
pub(super) struct Agents {
    clients: Vec<Client>,
    /// One client per shard for the liveness probe and the final scan.
    pub(super) closers: BTreeMap<ShardId, Client>,
    pub(super) watchers: Vec<SimWatcher>,
    pub(super) trader: Option<Trader>,
    pub(super) leaderless_user: Option<LeaderlessUser>,
    pub(super) load: Option<Load>,
    others: Vec<Box<dyn Agent>>,
    pub(super) prober: Option<Prober>,
    /// The agents of the optional parts come last, so that the others keep their numbers.
    ticket_user: Option<TicketUser>,
    pub(super) scrubber: Option<Scrubber>,
    extras: Vec<Box<dyn Agent>>,
}

impl Agents {
    pub(super) fn new(shell: &Shell, options: &Options, rng: &mut Rng) -> Self {
        let mut agents = Self::without_extras(shell, options.script.as_deref(), rng);
        agents.add_extras(shell, options);
        agents
    }

    fn without_extras(shell: &Shell, script: Option<&Script>, rng: &mut Rng) -> Self {
        let (shape, shards) = (&shell.shape, &shell.user_shards()[..]);
        let mut numbers = 0_u32..;
        let mut number = || numbers.next().expect("numbers don't end");
        let clients =
            (0..shape.clients).map(|_| Client::new(number(), shape.slots, rng.fork())).collect();
        let closers =
            shards.iter().map(|shard| (*shard, Client::closer(number(), rng.fork()))).collect();
        let mut watchers = Vec::new();
        let all = Some(Revision(2));
        for shard in shards {
            for _ in 0..2 {
                watchers.push(SimWatcher::new(number(), *shard, 0..KEYS_END, all, rng.fork()));
            }
            for _ in 0..shape.watchers {
                let (a, b) = (rng.below(8) as u32, rng.below(8) as u32);
                let keys = a.min(b)..a.max(b) + 1;
                let start = rng.chance(1, 2).then(|| Revision(rng.range(1, 60)));
                watchers.push(SimWatcher::new(number(), *shard, keys, start, rng.fork()));
            }
        }
        let trader = shape
            .has_transfers
            .then(|| Trader::new(number(), Group::all(shape, shards), rng.fork()));
        // Only large values can be damaged, and a script sees to it that they have other copies.
        let mut faults = script.iter().flat_map(|it| &it.faults);
        let loses_values = faults.any(|it| matches!(it.fault, Fault::LostValues { .. }));
        let value_bytes = if loses_values { shape.padding_max as usize } else { 0 };
        let leaderless_user = (shell.mix.leaderless)
            .map(|_| LeaderlessUser::new(number(), shell.mix.focus, value_bytes, rng.fork()));
        let users = 0..if shape.reshapes { USERS } else { 0 };
        let mut others: Vec<Box<dyn Agent>> = Vec::new();
        for user in users.clone() {
            others.push(Box::new(RangeWatcher::new(number(), key_of(user), rng.fork())));
        }
        if shape.changes {
            others.push(Box::new(Operator::new(number(), script, rng.fork())));
            others.push(Box::new(Controller::new(number(), rng.fork())));
        }
        for user in users {
            others.push(range_user(number(), user, script, rng.fork()));
        }
        // Few shards, so that holders contend.
        let homes = &shards[..shards.len().min(rng.range(1, 3) as usize)];
        let locks = rng.range(1, 3);
        for home in homes.iter().cycle().take(shape.holders) {
            others.push(Box::new(Holder::new(number(), *home, locks, rng.fork())));
        }
        if shape.imported > 0 {
            others.push(Box::new(Importer::new(number(), shape.imported, rng.fork())));
        }
        if let Some(shard) = rng.pick(shards).filter(|_| shape.has_list) {
            others.push(Box::new(Appender::new(number(), *shard, rng.fork())));
        }
        if let Some(shard) = rng.pick(shards).filter(|_| shape.has_stream) {
            let homes = if shell.mix.has_partitions { shards } else { std::slice::from_ref(shard) };
            others.push(Box::new(StreamUsers::new(number(), homes, script, rng.fork())));
        }
        if shape.has_pulls
            && let Some(shard) = rng.pick(shards)
        {
            others.push(Box::new(Puller::new(number(), *shard, rng.fork())));
        }
        if shape.has_transfers && shape.has_reservations {
            others.push(Box::new(Reserver::new(number(), Group::all(shape, shards), rng.fork())));
        }
        if let Some(mut rng) = shell.mix.controls_seed.map(Rng::new)
            && let Some(shard) = rng.pick(shards)
        {
            others.push(Box::new(ControlUser::new(number(), *shard, rng)));
        }
        if let Some(mut rng) = shell.mix.time_user_seed.map(Rng::new)
            && let Some(shard) = rng.pick(shards)
        {
            others.push(Box::new(TimeUser::new(number(), *shard, rng)));
        }
        if let Some(mut rng) = shell.mix.cancels_seed.map(Rng::new)
            && let Some(shard) = rng.pick(shards)
        {
            others.push(Box::new(StreamUsers::with_cancels(number(), *shard, rng)));
        }
        let prober = Some(Prober::new(number()));
        let none = Self::default();
        Self { clients, closers, watchers, trader, leaderless_user, others, prober, ..none }
    }

    fn add_extras(&mut self, shell: &Shell, options: &Options) {
        let shards = shell.user_shards();
        let groups = Group::all(&shell.shape, &shards);
        let any_group = |rng: &mut Rng| *rng.pick(&groups).expect("a run has shards");
        let mut numbers = self.all().count() as u32..;
        let mut part = |extra| options.rng_for(extra).and_then(|rng| Some((numbers.next()?, rng)));
        if let Some((number, rng)) = part(Extra::Tickets) {
            self.ticket_user = Some(TicketUser::new(number, groups.clone(), rng));
        }
        if let Some((number, rng)) = part(Extra::Scrub) {
            self.scrubber =
                Some(Scrubber::new(number, shell.shape.all_nodes(), shards.clone(), rng));
        }
        if let Some((number, mut rng)) = part(Extra::Semaphores) {
            let lock = Name::new(any_group(&mut rng), SEMAPHORE);
            let workload = SemaphoreUser::new(number, lock, rng.fork());
            self.extras.push(Box::new(Sequential::new(number, workload, &mut rng)));
        }
        // The coordinators of the transfers also recover its transactions.
        if shell.shape.has_transfers
            && let Some((number, mut rng)) = part(Extra::GuardedPublishes)
        {
            let shard = *rng.pick(&shards).expect("a run has shards");
            let writer = GuardedWriter::new(number, Group::Fixed(shard), Writes::Messages, rng);
            self.extras.push(Box::new(writer));
        }
        if shell.shape.has_transfers
            && let Some((number, mut rng)) = part(Extra::GuardedWrites)
        {
            let (home, keys) = (any_group(&mut rng), Writes::Keys(any_group(&mut rng)));
            self.extras.push(Box::new(GuardedWriter::new(number, home, keys, rng)));
        }
        if let Some((number, mut rng)) = part(Extra::DeadLetters) {
            let workload = Redriver::new(number, any_group(&mut rng), rng.fork());
            self.extras.push(Box::new(Sequential::new(number, workload, &mut rng)));
        }
        if let Some((number, mut rng)) = part(Extra::Removals) {
            let workload = Remover::new(any_group(&mut rng), rng.fork());
            self.extras.push(Box::new(Sequential::new(number, workload, &mut rng)));
        }
        if let Some((number, mut rng)) = part(Extra::RecreatedStreams) {
            let workload = Recreator::new(Name::new(any_group(&mut rng), RECREATED), rng.fork());
            self.extras.push(Box::new(Sequential::new(number, workload, &mut rng)));
        }
        if let Some((number, mut rng)) = part(Extra::Shares) {
            let shard = *rng.pick(&shards).expect("a run has shards");
            let workload = ShareUser::new(shard, rng.fork());
            self.extras.push(Box::new(Sequential::new(number, workload, &mut rng)));
        }
        if let Some((number, rng)) = shell.mix.leaderless.and_then(|_| part(Extra::LongDeletes)) {
            self.extras.push(Box::new(LongDeleter::new(number, rng)));
        }
        if let Some((number, mut rng)) = part(Extra::PullConsumers) {
            let workload = PullUser::new(any_group(&mut rng), 0, rng.fork());
            self.extras.push(Box::new(Sequential::new(number, workload, &mut rng)));
        }
        if let Some((number, mut rng)) = part(Extra::NamedJobs) {
            // It also prepares transactions in a shard that never splits, such as the first one.
            let group = if rng.chance(1, 2) { groups[0] } else { any_group(&mut rng) };
            let workload = NamedJobUser::new(number, group, rng.fork());
            self.extras.push(Box::new(Sequential::new(number, workload, &mut rng)));
        }
        if let Some((number, mut rng)) = part(Extra::Turns) {
            self.extras.push(Box::new(Contenders::new(number, any_group(&mut rng), rng)));
        }
    }

    /// A load and the controller.
    pub(super) fn of_large_world(rng: &mut Rng) -> Self {
        let load = Some(Load::new(0, rng.fork()));
        Self { load, others: vec![Box::new(Controller::new(1, rng.fork()))], ..Self::default() }
    }

    /// Adds an agent and returns its number.
    #[cfg(any(test, feature = "injected-bugs"))]
    pub(super) fn add(&mut self, agent: Box<dyn Agent>) -> u32 {
        self.others.push(agent);
        self.all().count() as u32 - 1
    }

    pub(super) fn start(&mut self, ctx: &mut ClientContext<'_>) {
        self.all().for_each(|it| it.start(ctx));
    }

    /// Passes a transaction that a leader has reported to the agent that recovers it.
    pub(super) fn recover(
        &mut self,
        found: Unsettled,
        user: Option<Arc<str>>,
        ctx: &mut ClientContext<'_>,
    ) {
        match (&mut self.ticket_user, &mut self.trader) {
            (Some(it), _) if it.has_begun(&found) => it.recover(found, user, ctx),
            (_, Some(trader)) => trader.report(found),
            _ => {}
        }
    }

    /// No new work from now on.
    pub(super) fn close(&mut self) {
        self.all().for_each(Agent::close);
    }

    /// Describes unfinished work, if any.
    pub(super) fn pending_work(&mut self) -> Option<String> {
        let all: Vec<_> = self.all().filter_map(|it| it.pending_work()).collect();
        (!all.is_empty()).then(|| all.join("; "))
    }

    /// All agents, in the order of their numbers.
    pub(super) fn all(&mut self) -> impl Iterator<Item = &mut dyn Agent> {
        fn listed<A: Agent>(agent: &mut A) -> &mut dyn Agent {
            agent
        }
        let all = self.clients.iter_mut().chain(self.closers.values_mut()).map(listed);
        let all = all.chain(self.watchers.iter_mut().map(listed));
        let all = all.chain(self.trader.iter_mut().map(listed));
        let all = all.chain(self.leaderless_user.iter_mut().map(listed));
        let all = all.chain(self.load.iter_mut().map(listed));
        let all = all.chain(self.others.iter_mut().map(|it| &mut **it as &mut dyn Agent));
        let all = all.chain(self.prober.iter_mut().map(listed));
        let all = all.chain(self.ticket_user.iter_mut().map(listed));
        let all = all.chain(self.scrubber.iter_mut().map(listed));
        all.chain(self.extras.iter_mut().map(|it| &mut **it as &mut dyn Agent))
    }

    pub(super) fn who(&mut self, number: u32) -> &mut dyn Agent {
        self.all().nth(number as usize).expect("only agents have numbers")
    }
}

/// Lowers the limits that the optional workloads of a run must reach.
pub(super) fn lower_limits(options: &Options, mix: &Mix, limits: &mut MachineLimits) {
    if options.rng_for(Extra::Shares).is_some() {
        limits.locks_max = LOCKS_MAX as u64;
    }
    if mix.leaderless.is_some() && options.rng_for(Extra::LongDeletes).is_some() {
        limits.scan_keys_max = STEP_KEYS;
    }
}

/// The agent that writes one key of the keyspace whose shards split and merge.
fn range_user(number: u32, user: u8, script: Option<&Script>, rng: Rng) -> Box<dyn Agent> {
    if script.is_some_and(Script::has_one_shots) {
        return Box::new(OneShots::new(number, key_of(user), rng));
    }
    Box::new(RangeUser::new(number, user, rng))
}
