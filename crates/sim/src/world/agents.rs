//! The registry of simulated clients of all workloads. Events address them by number.

use std::collections::BTreeMap;

use atoll_base::{NodeId, Revision, Rng, ShardId};
use atoll_cluster::{CallerId, ShardResponse};

use crate::client::account_group::Group;
use crate::client::agent::Agent;
use crate::client::appender::Appender;
use crate::client::holder::Holder;
use crate::client::importer::Importer;
use crate::client::operator::Operator;
use crate::client::range_user::{RangeUser, USERS, key_of};
use crate::client::range_watcher::RangeWatcher;
use crate::client::trader::Trader;
use crate::client::watcher::SimWatcher;
use crate::client::worker::StreamUsers;
use crate::client::{Client, ClientContext};
use crate::fabric::Token;
use crate::script::Script;
use crate::shape::Shape;
use crate::value::KEYS_END;

/// All agents, in the order of their numbers.
pub(super) struct Agents {
    pub(super) clients: Vec<Client>,
    /// One client per shard for the liveness probe and the final scan.
    pub(super) closers: BTreeMap<ShardId, Client>,
    pub(super) watchers: Vec<SimWatcher>,
    pub(super) holders: Vec<Holder>,
    range_users: Vec<RangeUser>,
    range_watchers: Vec<RangeWatcher>,
    pub(super) operator: Option<Operator>,
    pub(super) importer: Option<Importer>,
    pub(super) appender: Option<Appender>,
    pub(super) trader: Option<Trader>,
    pub(super) stream_users: Option<StreamUsers>,
}

impl Agents {
    pub(super) fn new(
        shape: &Shape,
        shards: &[ShardId],
        script: Option<&Script>,
        rng: &mut Rng,
    ) -> Self {
        let mut numbers = 0_u32..;
        let mut number = || numbers.next().expect("numbers don't end");
        let clients =
            (0..shape.clients).map(|_| Client::new(number(), shape.slots, rng.fork())).collect();
        let closers =
            shards.iter().map(|shard| (*shard, Client::new(number(), 1, rng.fork()))).collect();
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
        // Few shards, so that holders contend.
        let homes = &shards[..shards.len().min(rng.range(1, 3) as usize)];
        let locks = rng.range(1, 3);
        let holders = (0..shape.holders)
            .map(|n| Holder::new(number(), homes[n % homes.len()], locks, rng.fork()))
            .collect();
        let users = 0..if shape.reshapes { USERS } else { 0 };
        let range_users = users.clone().map(|n| RangeUser::new(number(), n, rng.fork())).collect();
        let range_watchers =
            users.map(|n| RangeWatcher::new(number(), key_of(n), rng.fork())).collect();
        let operator = shape.changes.then(|| Operator::new(number(), script, rng.fork()));
        let records = (shape.imported > 0).then_some(shape.imported);
        let importer = records.map(|records| Importer::new(number(), records, rng.fork()));
        let listed = shape.has_list.then(|| *rng.pick(shards).expect("a run has user shards"));
        let appender = listed.map(|shard| Appender::new(number(), shard, rng.fork()));
        let trader = shape
            .has_transfers
            .then(|| Trader::new(number(), Group::all(shape, shards), rng.fork()));
        let streamed = shape.has_stream.then(|| *rng.pick(shards).expect("a run has user shards"));
        let stream_users = streamed.map(|shard| StreamUsers::new(number(), shard, rng.fork()));
        Self {
            clients,
            closers,
            watchers,
            holders,
            range_users,
            range_watchers,
            operator,
            importer,
            appender,
            trader,
            stream_users,
        }
    }

    pub(super) fn start(&mut self, ctx: &mut ClientContext<'_>) {
        self.clients.iter_mut().for_each(|client| client.start(ctx));
        self.watchers.iter_mut().for_each(|watcher| watcher.ask(ctx));
        self.holders.iter_mut().for_each(|holder| holder.start(ctx));
        self.range_users.iter_mut().for_each(|user| user.start(ctx));
        self.range_watchers.iter_mut().for_each(|watcher| watcher.start(ctx));
        self.operator.iter_mut().for_each(|operator| operator.start(ctx));
        self.importer.iter_mut().for_each(|importer| importer.start(ctx));
        self.appender.iter_mut().for_each(|appender| appender.start(ctx));
        self.trader.iter_mut().for_each(|trader| trader.start(ctx));
        self.stream_users.iter_mut().for_each(|users| users.start(ctx));
    }

    pub(super) fn count(&self) -> u32 {
        let listed = self.clients.len() + self.closers.len() + self.watchers.len();
        let listed = listed + self.range_users.len() + self.range_watchers.len();
        let single = [
            self.operator.is_some(),
            self.importer.is_some(),
            self.appender.is_some(),
            self.trader.is_some(),
            self.stream_users.is_some(),
        ];
        let single = single.into_iter().filter(|is_there| *is_there).count();
        (listed + self.holders.len() + single) as u32
    }

    /// No new work from now on.
    pub(super) fn close(&mut self) {
        self.clients.iter_mut().for_each(Client::close);
        self.holders.iter_mut().for_each(Holder::close);
        self.range_users.iter_mut().for_each(RangeUser::close);
        self.operator.iter_mut().for_each(Operator::close);
        self.importer.iter_mut().for_each(Importer::close);
        self.appender.iter_mut().for_each(Appender::close);
        self.trader.iter_mut().for_each(Trader::close);
        self.stream_users.iter_mut().for_each(StreamUsers::close);
    }

    /// Describes unfinished work, if any.
    pub(super) fn pending_work(&self) -> Option<String> {
        let busy = self.clients.iter().any(|client| !client.is_idle());
        let busy = busy.then(|| "clients do not finish".to_owned());
        let holders = self.holders.iter().find_map(Holder::pending_work);
        let holders = holders.or_else(|| self.range_users.iter().find_map(RangeUser::pending_work));
        let operator = || self.operator.as_ref().and_then(Operator::pending_work);
        let importer = || self.importer.as_ref().and_then(Importer::pending_work);
        let appender = || self.appender.as_ref().and_then(Appender::pending_work);
        let trader = || self.trader.as_ref().and_then(Trader::pending_work);
        let stream_users = || self.stream_users.as_ref().and_then(StreamUsers::pending_work);
        let others = busy.or(holders).or_else(operator).or_else(importer).or_else(appender);
        others.or_else(trader).or_else(stream_users)
    }

    fn who(&mut self, number: u32) -> Option<&mut dyn Agent> {
        let Self {
            clients,
            closers,
            watchers,
            holders,
            range_users,
            range_watchers,
            operator,
            importer,
            appender,
            trader,
            stream_users,
        } = self;
        fn listed<A: Agent>(agent: &mut A) -> &mut dyn Agent {
            agent
        }
        let all = clients.iter_mut().map(listed);
        let all = all.chain(closers.values_mut().map(listed));
        let all = all.chain(watchers.iter_mut().map(listed));
        let all = all.chain(holders.iter_mut().map(listed));
        let all = all.chain(range_users.iter_mut().map(listed));
        let all = all.chain(range_watchers.iter_mut().map(listed));
        let all = all.chain(operator.iter_mut().map(listed));
        let all = all.chain(importer.iter_mut().map(listed));
        let all = all.chain(appender.iter_mut().map(listed));
        let all = all.chain(trader.iter_mut().map(listed));
        all.chain(stream_users.iter_mut().map(listed)).nth(number as usize)
    }

    pub(super) fn on_timer(&mut self, number: u32, token: Token, ctx: &mut ClientContext<'_>) {
        if let Some(agent) = self.who(number) {
            agent.on_timer(token, ctx);
        }
    }

    pub(super) fn on_broken(
        &mut self,
        number: u32,
        node: NodeId,
        origin: CallerId,
        ctx: &mut ClientContext<'_>,
    ) {
        if let Some(agent) = self.who(number) {
            agent.on_broken(node, origin, ctx);
        }
    }

    pub(super) fn on_answer(
        &mut self,
        number: u32,
        answer: ShardResponse,
        ctx: &mut ClientContext<'_>,
    ) {
        if let Some(agent) = self.who(number) {
            agent.on_answer(answer, ctx);
        }
    }
}
