//! The request path of a leaderless replica.
//!
//! ```text
//!   Session ─┬─ write ─> queued ─> appended ─> Written ── enough copies ────────> response
//!            └─ read ──> Confirming ─> rows are read ─> Read ── on a majority ──> response
//! ```
//!
//! A delete of many counters returns from `appended` through `Deleting` to `queued`, until its whole
//! range is deleted. Once the deletes of a turn have visited enough, further ones are `Deferred`.
//!
//! * **LEADERLESS-9** Sessions are monotonic: a request waits until the replica has every update
//!   that its session has seen.
//! * **LEADERLESS-10** A quorum read contains every quorum write and every quorum read that was
//!   complete when it began. So it returns only when a majority has what it read (Attiya, Bar-Noy,
//!   Dolev 1995).
//!   A quorum write that replaces versions passes through `Confirming` too, so that it replaces
//!   all that such a read would return.
//! * **LEADERLESS-11** A request with [`Copies::Auto`] takes the same steps. A step goes on without a
//!   quorum only when all voters that work have responded. Its response then does not
//!   claim a quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_api::{KeyEnd, Replaces, Write, WritesWriter};
use atoll_base::{Code, Epoch, Failure, Happened, Retry, Timestamp, VersionVector, injected_bug};
use atoll_cluster::{
    AnswerForm, ConfirmedMembers, Copies, LeaderlessOp, LeaderlessRequest, LeaderlessResponse,
    LeaderlessResult, ResponseBody,
};
use atoll_state_machine::MachineError;
use atoll_state_machine::versions::{DeletedCollections, LoggedWrite, PreparedWrite, Visits};
use bytes::Bytes;

use super::admission::REQUEST_BYTES_MAX;
use super::running::Running;
use super::state::{Appended, Caller, Stage, WriteProgress};
use crate::error_text::text_of;
use crate::health::TimeTrust;
use crate::pending_request::{PendingRequest, limit};
use crate::turn::{ITEM_BYTES, TurnContext};

/// How long a request waits for what its session has seen; then the client tries another replica.
const SESSION_WAIT: Duration = Duration::from_millis(50);
/// How often deadlines are checked, and peers are probed for reads that wait for them.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Versions that a put with a context may leave in place.
const VERSIONS_MAX: usize = 100;

enum Next {
    Wait(Stage),
    /// The writes of the next update, and what is left of a delete after it.
    Write(Vec<LoggedWrite>, Option<Write>),
    Respond(ResponseBody),
}

impl Running {
    pub(super) fn on_request(
        &mut self,
        request: PendingRequest,
        LeaderlessRequest { op, copies, after }: LeaderlessRequest,
        form: AnswerForm,
        turn: &TurnContext,
    ) -> Result<(), Failure> {
        if op.is_write() && self.group.log.is_full() {
            let text = format!("shard {} has too many bytes waiting for the disk", self.shard);
            return Err(Failure::new(Code::Overloaded, text));
        }
        self.meter.local_reads += u64::from(!op.is_write());
        let (op, among) = match op {
            LeaderlessOp::Among(nodes, op) => (*op, Some(nodes)),
            op => (op, None),
        };
        // A region's only replica needs no other, so it also serves after a restart in isolation.
        let is_alone = among.as_deref() == Some(&[turn.config.node]);
        let copies = if is_alone { Copies::One } else { copies };
        let (op, expiry) = match op {
            LeaderlessOp::ExpiringWrite(writes, expiry) => {
                (LeaderlessOp::Write(writes), Some(expiry))
            }
            op => (op, None),
        };
        let stage = Stage::Session(op, after, turn.now.after(SESSION_WAIT));
        let progress = WriteProgress::default();
        let has_quorum = copies != Copies::One && among.is_none();
        let caller = Caller { request, form, copies, among, has_quorum, expiry, progress };
        self.enqueue(caller, stage, turn)
    }

    pub(super) fn await_members(
        &mut self,
        request: PendingRequest,
        epoch: Epoch,
        turn: &TurnContext,
    ) -> Result<(), Failure> {
        let caller = Caller {
            request,
            form: AnswerForm::Leaderless,
            copies: Copies::One,
            among: None,
            has_quorum: false,
            expiry: None,
            progress: WriteProgress::default(),
        };
        self.enqueue(caller, Stage::Members(epoch), turn)
    }

    fn enqueue(&mut self, caller: Caller, stage: Stage, turn: &TurnContext) -> Result<(), Failure> {
        let max = turn.config.limits.requests_per_shard_max;
        if self.requests.waiting.len() + self.requests.appended.len() >= max {
            let text = format!("shard {} has {max} requests waiting, the limit", self.shard);
            return Err(Failure::new(Code::Overloaded, text));
        }
        self.requests.waiting.push((caller, stage));
        Ok(())
    }

    /// Advances every waiting request as far as possible.
    pub(super) fn serve_requests(&mut self, turn: &mut TurnContext) {
        let mut queued = Vec::new();
        self.requests.visits = Visits::default();
        for (mut caller, stage) in std::mem::take(&mut self.requests.waiting) {
            match self.advance(&mut caller, stage, turn) {
                Ok(Next::Wait(stage)) => match self.check_wait(&caller, &stage, turn) {
                    Ok(()) => self.requests.waiting.push((caller, stage)),
                    Err(failure) => turn.refuse(caller.request, failure),
                },
                Ok(Next::Write(writes, rest)) => {
                    caller.progress.rest = rest;
                    self.requests.accepted(&mut caller, &writes);
                    queued.push((caller, writes));
                }
                Ok(Next::Respond(body)) => turn.answer(caller.request, body),
                Err(failure) => turn.refuse(caller.request, failure),
            }
        }
        self.append(queued, turn);
        if self.requests.poll_at <= turn.now {
            self.requests.poll_at = turn.now.after(POLL_INTERVAL);
            // Peers acknowledge an update only to its origin.
            if self.requests.waiting.iter().any(|(_, stage)| matches!(stage, Stage::Read(_))) {
                self.group.start_round();
            }
        }
    }

    fn advance(
        &mut self,
        caller: &mut Caller,
        stage: Stage,
        turn: &mut TurnContext,
    ) -> Result<Next, Failure> {
        let is_local = caller.copies == Copies::One;
        let has_room = !self.requests.visits.fill_a_turn();
        match stage {
            Stage::Session(..) | Stage::Confirming(..) | Stage::Deferred(_)
                if !self.is_serving() =>
            {
                Err(self.refusal())
            }
            Stage::Session(op, after, _)
                if self.group.log.is_replayed() && self.group.log.has().covers(&after)
                    || injected_bug!(SessionIgnored) =>
            {
                self.check_reachable(caller, turn)?;
                match op {
                    LeaderlessOp::Write(writes)
                        if is_local
                            || !writes.iter().any(replaces_all)
                            || injected_bug!(QuorumWriteUnconfirmed) =>
                    {
                        self.accept(writes, turn)
                    }
                    op if is_local => Ok(respond(caller, self.read(&op, turn)?)),
                    op => {
                        let round = self.group.start_round();
                        self.advance(caller, Stage::Confirming(op, round), turn)
                    }
                }
            }
            Stage::Confirming(op, round) if self.is_confirmed(caller, round, turn) => {
                if let LeaderlessOp::Write(writes) = op {
                    return self.accept(writes, turn);
                }
                let response = self.read(&op, turn)?;
                self.advance(caller, Stage::Read(response), turn)
            }
            Stage::Deferred(writes) => self.accept(writes, turn),
            Stage::Deleting(rest) if has_room => self.continue_delete(caller, rest, turn),
            Stage::Read(response)
                if self.is_read_replicated(caller, &response.seen, turn)
                    || injected_bug!(ReadNotHeld) =>
            {
                Ok(respond(caller, response))
            }
            Stage::Written { number, replaced }
                if is_local || self.is_write_replicated(caller, number, turn) =>
            {
                let copies = self.group.copies(self.group.id(), number).max(1) as u32;
                let replicas = self.group.members().voters.len() as u32;
                let result = LeaderlessResult::Written { replaced, copies, replicas };
                let mut seen = VersionVector::EMPTY;
                seen.advance(self.group.id(), number);
                let response =
                    LeaderlessResponse { result, seen, has_quorum: false, conflict: None };
                Ok(respond(caller, response))
            }
            Stage::Members(wanted)
                if wanted <= self.group.members().epoch
                    && self.is_synced()
                    && self.group.change_waits_for(turn.now).is_none() =>
            {
                let epoch = self.group.members().epoch;
                let members = ConfirmedMembers { epoch, ..ConfirmedMembers::default() };
                Ok(Next::Respond(ResponseBody::Members(members)))
            }
            stage => Ok(Next::Wait(stage)),
        }
    }

    /// Ends a wait that is too long or can't succeed.
    fn check_wait(
        &self,
        caller: &Caller,
        stage: &Stage,
        turn: &TurnContext,
    ) -> Result<(), Failure> {
        let shard = self.shard;
        let is_late = caller.request.deadline <= turn.now;
        let is_handing_over =
            || matches!(stage, Stage::Written { .. }) && self.is_handing_over(caller, turn);
        let checked = match stage {
            _ if !self.is_voter() && !is_handing_over() => Err(self.refusal()),
            Stage::Session(.., until) if is_late || *until <= turn.now => {
                let text = format!(
                    "the replica of shard {shard} on node {} lacks writes that this session or \
                     context has seen",
                    turn.config.node
                );
                Err(Failure::new(Code::Unreachable, text))
            }
            _ if is_late => {
                let what = self.group.change_waits_for(turn.now);
                let what = what.unwrap_or_else(|| "its other replicas".to_owned());
                let text = format!("shard {shard} waits for {what}");
                Err(Failure::new(Code::DeadlineExceeded, text).with_happened(Happened::No))
            }
            _ => self.check_reachable(caller, turn),
        };
        checked.map_err(|failure| match stage {
            // It is never undone, but may be lost with this disk.
            Stage::Written { .. } => {
                let text = format!("the write has too few copies so far: {}", failure.message);
                Failure::new(Code::Indeterminate, text)
            }
            Stage::Deleting(_) => partly_deleted(failure),
            _ => failure,
        })
    }

    fn accept(&mut self, writes: Vec<Write>, turn: &TurnContext) -> Result<Next, Failure> {
        let deletes = writes.iter().any(|write| matches!(write, Write::Delete { .. }));
        if deletes && self.requests.visits.fill_a_turn() {
            return Ok(Next::Wait(Stage::Deferred(writes)));
        }
        self.check_versions(&writes, turn)?;
        if !deletes {
            return Ok(Next::Write(writes.into_iter().map(LoggedWrite::from).collect(), None));
        }
        let mut visits = Visits::default();
        let next = self.prepare_deletes(writes, &mut visits, turn);
        self.requests.visits.add(visits);
        next
    }

    fn prepare_deletes(
        &self,
        writes: Vec<Write>,
        visits: &mut Visits,
        turn: &TurnContext,
    ) -> Result<Next, Failure> {
        let (view, count) = (turn.engine.view(), writes.len());
        let (mut logged, mut bytes) = (Vec::with_capacity(count), 0);
        for write in writes {
            let prepared = self.store.prepare(view.as_ref(), write, &logged, visits, turn.format);
            let PreparedWrite { first, rest } = prepared.map_err(|e| damaged(&e))?;
            bytes += first.write.cost();
            bytes += first.collections.as_ref().map_or(0, DeletedCollections::cost);
            limit("request", "bytes", bytes as u64, REQUEST_BYTES_MAX, "fixed")?;
            logged.push(first);
            if count == 1 {
                return Ok(Next::Write(logged, rest));
            }
            if rest.is_some() || visits.exceed(&turn.config.limits.state_machine) {
                let text = "delete refused: its range has too many keys, counters or elements for \
                            one update; send it without other writes";
                return Err(Failure::new(Code::TooLarge, text));
            }
        }
        Ok(Next::Write(logged, None))
    }

    fn continue_delete(
        &mut self,
        caller: &Caller,
        rest: Write,
        turn: &TurnContext,
    ) -> Result<Next, Failure> {
        let next = if !self.is_serving() {
            Err(self.refusal())
        } else if caller.request.deadline <= turn.now {
            Err(Failure::new(Code::DeadlineExceeded, "its time is over"))
        } else {
            self.accept(vec![rest], turn)
        };
        next.map_err(partly_deleted)
    }

    fn check_versions(&self, writes: &[Write], turn: &TurnContext) -> Result<(), Failure> {
        let mut earlier_puts = BTreeMap::new();
        for write in writes {
            if let Write::Delete { key, end: KeyEnd::Single, replaces: Replaces::These(_) } = write
            {
                // It can't be applied to a row that is damaged.
                self.store.get(turn.engine.as_ref(), key).map_err(|e| damaged(&e))?;
            }
            let Write::Put { key, replaces: Replaces::These(read), .. } = write else { continue };
            let row = self.store.get(turn.engine.as_ref(), key).map_err(|e| damaged(&e))?;
            let read: BTreeSet<_> = read.iter().collect();
            let count = row.versions().iter().filter(|it| !read.contains(&it.id)).count();
            let earlier = earlier_puts.entry(key).or_insert(0_usize);
            let (count, pending) = (count + *earlier, self.requests.pending_versions(key));
            *earlier += 1;
            if count >= VERSIONS_MAX {
                let text = format!(
                    "key \"{}\" has {count} other versions, limit {VERSIONS_MAX}: read it again or \
                     write it without a context",
                    key.escape_ascii()
                );
                return Err(Failure::new(Code::TooLarge, text));
            }
            // These puts may also replace versions, so the caller must try again.
            if count + pending >= VERSIONS_MAX {
                let text = format!(
                    "put refused for now: key \"{}\" has {count} other versions and {pending} \
                     pending puts, limit {VERSIONS_MAX}",
                    key.escape_ascii()
                );
                return Err(Failure::new(Code::Overloaded, text));
            }
        }
        Ok(())
    }

    fn refusal(&self) -> Failure {
        let (shard, node, state) = (self.shard, self.group.id().node, self.state());
        let text = format!("the replica of shard {shard} on node {node} is in state {state}");
        Failure::new(Code::NotLeader, text)
    }

    fn read(
        &self,
        op: &LeaderlessOp,
        turn: &mut TurnContext,
    ) -> Result<LeaderlessResponse, Failure> {
        if self.is_within_update() {
            if let Some(error) = &self.read_error {
                return Err(damaged(error));
            }
            let text = format!("read refused for now: shard {} applies a large delete", self.shard);
            return Err(Failure::new(Code::Overloaded, text));
        }
        if turn.has_read_enough() {
            let text = "read refused: the lane is busy with large reads";
            return Err(Failure::new(Code::Overloaded, text));
        }
        let (result, conflict) = self.read_at(op, turn.clock.earliest(), turn)?;
        if turn.health.time == TimeTrust::Pending
            && result != self.read_at(op, Timestamp(0), turn)?.0
        {
            let text = "read refused for now: a value may have expired, and the node has heard no clock yet";
            return Err(Failure::new(Code::Overloaded, text));
        }
        let seen = self.group.log.has().clone();
        Ok(LeaderlessResponse { result, seen, has_quorum: false, conflict })
    }

    /// Leaves out the versions that have expired by `now`. Also returns the conflict of a page.
    fn read_at(
        &self,
        op: &LeaderlessOp,
        now: Timestamp,
        turn: &mut TurnContext,
    ) -> Result<(LeaderlessResult, Option<Bytes>), Failure> {
        let (store, engine, mut visited) = (&self.store, turn.engine.as_ref(), 0);
        let mut conflict = None;
        let result = match op {
            LeaderlessOp::Versions { key } => store
                .get(engine, key)
                .map(|row| LeaderlessResult::Versions(row.visible_at(now).versions().to_vec())),
            LeaderlessOp::ExpiringVersions { key } | LeaderlessOp::VersionValue { key, .. } => {
                store.get(engine, key).map(|row| {
                    let row = row.visible_at(now);
                    let mut versions = Vec::new();
                    for (at, mut version) in (0..).zip(row.versions().iter().cloned()) {
                        visited += version.value.len() as u64;
                        if matches!(op, LeaderlessOp::VersionValue { position, .. } if *position != at)
                        {
                            version.value.clear();
                        }
                        let expires_at = row.expires_at(&version.id);
                        versions.push((version, expires_at));
                    }
                    LeaderlessResult::ExpiringVersions(versions)
                })
            }
            LeaderlessOp::Range(query) | LeaderlessOp::ExpiringRange(query) => {
                let read = store.range(engine.view().as_ref(), query, now, &mut visited);
                read.map(|(page, expiries, first_conflict)| {
                    conflict = first_conflict;
                    match op {
                        LeaderlessOp::Range(_) => LeaderlessResult::Range(page),
                        _ => LeaderlessResult::ExpiringRange(page, expiries),
                    }
                })
            }
            LeaderlessOp::Counters(query) => {
                // The page leaves out the counters that are zero.
                let mut rows = 0;
                let page = store.metered_counters(engine.view().as_ref(), query, &mut rows);
                visited = ITEM_BYTES * rows;
                page.map(LeaderlessResult::Counters)
            }
            LeaderlessOp::Elements(query) => {
                store.elements(engine.view().as_ref(), query).map(LeaderlessResult::Elements)
            }
            LeaderlessOp::Write(_) | LeaderlessOp::ExpiringWrite(..) | LeaderlessOp::Among(..) => {
                return Err(Failure::new(Code::Internal, "a write was taken for a read"));
            }
        };
        let result = result.map_err(|error| damaged(&error))?;
        turn.bytes_read += result.size().max(visited);
        Ok((result, conflict))
    }

    /// Makes updates of the queued writes, of about `entry_bytes_max` each.
    fn append(&mut self, queued: Vec<(Caller, Vec<LoggedWrite>)>, turn: &mut TurnContext) {
        let (mut queued, id) = (queued.into_iter(), self.group.id());
        let keeps_zero = !injected_bug!(CounterDeletedTwice);
        while queued.len() > 0 {
            let mut writer = WritesWriter::new(self.store.next_stamp(turn.wall));
            let mut callers = Vec::with_capacity(queued.len());
            for (caller, writes) in queued.by_ref() {
                let expires_at = caller.expiry.map(|expiry| expiry.time(turn.wall));
                callers.push((caller, writes.len()));
                for write in writes {
                    writer.push_logged(&LoggedWrite { expires_at, keeps_zero, ..write });
                }
                if writer.len() >= turn.config.limits.entry_bytes_max {
                    break;
                }
            }
            let number = self.group.log.write(id, writer.finish(), &mut turn.sink);
            let appended = |(caller, writes)| Appended { caller, update: number, writes };
            self.requests.appended.extend(callers.into_iter().map(appended));
        }
    }
}

fn respond(caller: &Caller, response: LeaderlessResponse) -> Next {
    let response = LeaderlessResponse { has_quorum: caller.has_quorum, ..response };
    Next::Respond(response.in_form(caller.form.clone()))
}

/// Whether the write removes all versions that its replica has.
fn replaces_all(write: &Write) -> bool {
    !matches!(write, Write::Add { .. } | Write::Insert { .. }) && write.context().is_none()
}

fn partly_deleted(failure: Failure) -> Failure {
    let text = format!("the delete has done a part of its range: {}", failure.message);
    Failure::new(Code::Indeterminate, text)
}

fn damaged(error: &MachineError) -> Failure {
    let failure = Failure::new(Code::Damaged, text_of(error));
    match error {
        // A node does not return this while it can fetch the value from another voter.
        MachineError::DamagedValue { .. } => failure.with_retry(Retry::Never),
        _ => failure,
    }
}
