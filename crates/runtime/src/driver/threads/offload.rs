//! The thread beside a lane that runs its long tasks, such as a large entry.

use std::sync::Arc;

use atoll_base::LaneId;
use atoll_node::{Input, Task};
use atoll_transport::fatal::AbortOnPanic;

use super::running::Running;
use crate::driver::node_context::NodeContext;
use crate::driver::queues::mailbox::{Mailbox, Taken};

/// Starts a thread that runs `tasks` in order until that queue is closed.
pub(super) fn start(
    tasks: Arc<Mailbox<Task>>,
    lane: LaneId,
    ctx: Arc<NodeContext>,
) -> std::io::Result<Running> {
    Running::start(format!("offload-{}-{lane}", ctx.node), move || {
        let _guard = AbortOnPanic("the offload thread of a lane");
        let mut taken = Vec::new();
        while tasks.take(&mut taken, None) != Taken::Closed {
            for task in taken.drain(..) {
                ctx.lanes.mailbox(lane).push(Input::TaskDone(task.run(&*ctx.engine)));
            }
        }
    })
}
