//! A replica with one stream, driven by the commands and queries behind JetStream's API.

use atoll_api::pull_load::PullLoad;
use atoll_api::pull_op::{
    Conditional, Extras, PullOp, PullOptions, PullReply, Rejected, Sent, Start, Verdict,
};
use atoll_api::pull_query::{Described, PullQuery, PullResponse, Scanned, Select};
use atoll_api::{
    Command, HistoryOp, LoadData, LoadOp, Message, NewMessage, Op, Reply, StreamOp, StreamOptions,
    TimeDispute,
};
use atoll_base::{Code, Revision, Timestamp};
use atoll_state_machine::MachineLimits;
use atoll_state_machine::stream::{Now, PageSize};
use atoll_storage::Engine as _;
use bytes::Bytes;

use crate::support::Replica;

pub(crate) const STREAM: Bytes = Bytes::from_static(b"s");

pub(crate) struct Shard {
    pub(crate) replica: Replica,
    pub(crate) now: u64,
    /// How much earlier than `now` the true time may be.
    pub(crate) earlier_ms: u64,
}

pub(crate) fn message(subject: &'static str) -> Conditional {
    let message = NewMessage { subject: subject.into(), ..NewMessage::default() };
    Conditional { message, ..Conditional::default() }
}

pub(crate) fn offsets(messages: &[Message]) -> Vec<u64> {
    messages.iter().map(|message| message.offset).collect()
}

impl Shard {
    pub(crate) fn empty() -> Self {
        let mut shard =
            Self { replica: Replica::new(MachineLimits::default()), now: 1000, earlier_ms: 0 };
        shard.run(Op::UpgradeRules);
        shard
    }

    pub(crate) fn new(options: StreamOptions, extras: Extras) -> Self {
        let mut shard = Self::empty();
        shard.pull(PullOp::Configure { options, extras, creates: true }).unwrap();
        shard
    }

    /// Switches to the rules of format 6.
    pub(crate) fn upgraded(mut self) -> Self {
        self.run(Op::History(HistoryOp::UseFormat6Rules));
        self
    }

    /// Applies a command, and the empty entries that a leader would propose at once.
    pub(crate) fn run(&mut self, op: Op) -> Reply {
        let reply = self.apply(&[Command::anonymous(op)]).remove(0);
        self.advance(0);
        reply
    }

    /// Lets time pass, cleans up and checks the replica.
    pub(crate) fn advance(&mut self, ms: u64) {
        self.now += ms;
        let earliest = self.now - self.earlier_ms;
        while self.replica.state_machine.next_stream_cleaning().is_some_and(|at| at.0 <= earliest) {
            self.apply(&[]);
        }
        self.replica.state_machine.check(&self.replica.engine).unwrap();
    }

    fn apply(&mut self, commands: &[Command]) -> Vec<Reply> {
        let mut entry = self.replica.entry(self.now, commands);
        let dispute = TimeDispute { earlier_ms: self.earlier_ms, later_ms: 0 };
        entry.payload = dispute.add_to(entry.payload);
        self.replica.apply(&[entry]).0
    }

    pub(crate) fn pull(&mut self, op: PullOp) -> Result<PullReply, Code> {
        match self.run(Op::Stream(StreamOp::Pull { stream: STREAM, op })) {
            Reply::Pull(reply) => Ok(reply),
            Reply::Failed(failure) => Err(failure.code),
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn query(&self, query: PullQuery) -> Result<PullResponse, Code> {
        let Replica { state_machine, engine, .. } = &self.replica;
        let now =
            Now { earliest: Timestamp(self.now - self.earlier_ms), latest: Timestamp(self.now) };
        state_machine.pull_query(engine, &STREAM, &query, now, &mut 0).map_err(|it| it.code)
    }

    pub(crate) fn describe(&self) -> Described {
        self.replica.state_machine.describe(&STREAM).unwrap().0
    }

    pub(crate) fn messages(&self) -> Vec<Message> {
        let Replica { state_machine, engine, .. } = &self.replica;
        state_machine.messages(engine, &STREAM, None, 0, PageSize::UNLIMITED).unwrap().messages
    }

    pub(crate) fn publish(&mut self, all: Vec<Conditional>) -> Vec<Result<u64, Rejected>> {
        match self.pull(PullOp::Publish(all)) {
            Ok(PullReply::Published(all)) => all.into_iter().map(|it| Ok(it?.offset)).collect(),
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn put(
        &mut self,
        name: &str,
        options: PullOptions,
        start: Start,
    ) -> Result<(), Code> {
        let name = name.to_owned().into();
        self.pull(PullOp::PutConsumer { name, options, start, replaces: None }).map(drop)
    }

    pub(crate) fn scan(&self, consumer: &str, limit: u64) -> Scanned {
        let select = Select::Consumer(consumer.to_owned().into());
        match self.query(PullQuery::Scan { select, from: 0, limit, unless: None }) {
            Ok(PullResponse::Scanned(scanned)) => scanned,
            other => panic!("{other:?}"),
        }
    }

    /// Counts the pending messages from the index. Returns the count and the number of pages.
    pub(crate) fn count(&self, consumer: &str) -> Option<(u64, u64)> {
        let (_, all) = self.replica.state_machine.describe(&STREAM).unwrap();
        let from = all.iter().find(|it| it.name == consumer).unwrap().cursor;
        let (mut count, mut place) = (0, None);
        for pages in 1..100 {
            let select = Select::Consumer(consumer.to_owned().into());
            let response = self.query(PullQuery::Count { select, from, place });
            let Ok(PullResponse::Counted(page)) = response else { panic!("{response:?}") };
            let page = page?;
            count += page.count;
            if page.resume.is_none() {
                return Some((count, pages));
            }
            place = page.resume;
        }
        panic!("the count does not end")
    }

    pub(crate) fn take(
        &mut self,
        consumer: &str,
        page: &Scanned,
    ) -> Result<Vec<Option<Sent>>, Code> {
        let offsets = [offsets(&page.due), offsets(&page.fresh)].concat();
        let (consumer, version) = (consumer.to_owned().into(), page.seen.version);
        match self.pull(PullOp::Take { consumer, version, offsets, cursor: page.resume })? {
            PullReply::Taken(taken) => Ok(taken),
            other => panic!("{other:?}"),
        }
    }

    /// Scans and takes. Returns the offsets that were delivered.
    pub(crate) fn fetch(&mut self, consumer: &str, limit: u64) -> Vec<u64> {
        let page = self.scan(consumer, limit);
        let taken = self.take(consumer, &page).unwrap();
        let all = page.due.iter().chain(&page.fresh).zip(taken);
        all.filter_map(|(message, sent)| sent.map(|_| message.offset)).collect()
    }

    pub(crate) fn settle(&mut self, consumer: &str, verdicts: &[(u64, Verdict)]) {
        let (consumer, verdicts) = (consumer.to_owned().into(), verdicts.to_vec());
        self.pull(PullOp::Settle { consumer, verdicts }).unwrap();
    }

    /// A new shard, loaded twice from a backup that holds these messages.
    pub(crate) fn restored(&self, messages: Vec<Message>) -> Self {
        self.restored_into(Self::empty(), messages)
    }

    pub(crate) fn restored_into(&self, empty: Self, messages: Vec<Message>) -> Self {
        let state = &self.replica.state_machine;
        let (mut info, (described, pull)) =
            (state.stream_info(&STREAM).unwrap(), state.describe(&STREAM).unwrap());
        state.list_deferred(&*self.replica.engine.view(), &STREAM, &mut info, usize::MAX).unwrap();
        let stream = |first| LoadData::Stream { stream: STREAM, options: info.options, first };
        let consumers = info.consumers.iter().cloned().map(Into::into).collect();
        let mut blocks = vec![stream(info.first)];
        blocks.extend(described.extras.map(|extras| PullLoad::Extras(extras).to_data(&STREAM)));
        blocks.extend([LoadData::Messages { stream: STREAM, messages }, stream(info.next)]);
        blocks.push(LoadData::Consumers { stream: STREAM, consumers });
        let last = pull.into_iter().map(PullLoad::Consumer).chain([PullLoad::End]);
        blocks.extend(last.map(|load| load.to_data(&STREAM)));
        let mut shard = Self { now: self.now, ..empty };
        for data in blocks.iter().chain(&blocks).cloned() {
            let reply = shard.run(Op::Load(LoadOp { revision: Revision(1000), data }));
            assert!(matches!(reply, Reply::Compact { .. }), "{reply:?}");
        }
        shard
    }
}
