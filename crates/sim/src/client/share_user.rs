//! Two users who create and delete semaphores in one shard, until one of them has its share.

use atoll_api::{LockOp, Op, OwnedOp};
use atoll_base::{Failure, Rng, ShardId};
use atoll_cluster::{RequestBody, ResponseBody};

use super::ClientContext;
use super::account_group::Group;
use super::sequential::{Name, Next, Workload};
use crate::check::Violation;
use crate::check::shares::{Shares, USERS};
use crate::value::SHARED_FROM;

/// The second user has at most so many semaphores. So the first one leaves room for the locks of
/// other workloads.
const SECOND_USER_MAX: usize = 15;

/// A command on the semaphore with a number.
#[derive(Clone, Copy, Debug)]
enum Task {
    Create { user: usize },
    Delete,
}

pub(crate) struct ShareUser {
    rng: Rng,
    shard: ShardId,
    checker: Shares,
    last_semaphore: u32,
    /// The current command, until it has a result.
    task: Option<(u32, Task)>,
}

impl ShareUser {
    pub(crate) fn new(shard: ShardId, rng: Rng) -> Self {
        Self { rng, shard, checker: Shares::default(), last_semaphore: 0, task: None }
    }

    /// When the run is closing, it deletes all semaphores.
    fn choose(&mut self, ctx: &ClientContext<'_>) -> Option<(u32, Task)> {
        let any = self.rng.pick(&self.checker.semaphores()).copied();
        if ctx.record.is_closing || any.is_some() && self.rng.chance(1, 10) {
            return Some((any?, Task::Delete));
        }
        let user = usize::from(self.checker.count_of(1) < SECOND_USER_MAX && self.rng.chance(1, 3));
        self.last_semaphore += 1;
        Some((self.last_semaphore, Task::Create { user }))
    }
}

impl Workload for ShareUser {
    fn next(&mut self, ctx: &mut ClientContext<'_>) -> Next {
        self.task = self.task.or_else(|| self.choose(ctx));
        let Some((number, task)) = self.task else { return Next::Done };
        let (user, limit) = match task {
            Task::Create { user } => (user, 1),
            // A semaphore stops counting for its creator, whoever deletes it.
            Task::Delete => (self.rng.below(USERS.len() as u64) as usize, 0),
        };
        let name = Name::new(Group::Fixed(self.shard), SHARED_FROM + number);
        let op = Op::Lock(LockOp::SetSemaphore { lock: name.key.clone(), limit });
        Next::Call(name.command(Op::Owned(Box::new(OwnedOp { user: USERS[user].into(), op }))))
    }

    fn on_result(
        &mut self,
        _: &RequestBody,
        result: Result<ResponseBody, Failure>,
        _: &mut ClientContext<'_>,
    ) -> Result<(), Violation> {
        let refusal = result.err();
        match self.task.take().expect("a result has its command") {
            (number, Task::Create { user }) => self.checker.on_create(number, user, refusal),
            (number, Task::Delete) => self.checker.on_delete(number, refusal),
        }
    }

    fn restart(&mut self) {
        self.task = self.task.map(|(number, _)| (number, Task::Delete));
    }
}
