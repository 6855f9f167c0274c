//! The views of streams that backups are reading.
//!
//! They belong to the lane and not to a replica, so a change of the leader, a split, a merge or a
//! move does not close them. A view keeps the disk space that its data had when it was opened.

use std::collections::BTreeMap;

use atoll_api::KeyRange;
use atoll_api::stream_view::{
    OpenedView, VIEW_KEPT_FOR, ViewOp, ViewQuery, ViewRequest, ViewResponse,
};
use atoll_base::{Code, Failure, LogIndex, ShardId, Time};
use atoll_cluster::ResponseBody;
use atoll_state_machine::StateMachine;
use atoll_state_machine::stream::StreamView;

use crate::turn::TurnContext;

/// Beyond this number of views of one shard, the least recently used one is closed.
const VIEWS_PER_SHARD_MAX: usize = 16;

/// The shard, and the id that the backup has chosen.
type ViewId = (ShardId, u64);

struct OpenView {
    streams: StreamView,
    applied: LogIndex,
    until: Time,
    /// Whether the disk has been full ever since it was opened.
    began_on_full_disk: bool,
}

/// The open views of a lane.
#[derive(Default)]
pub(crate) struct StreamViews {
    open: BTreeMap<ViewId, OpenView>,
    /// No view expires before this time.
    check_at: Option<Time>,
}

impl StreamViews {
    /// When `expire` must be called.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.check_at
    }

    /// Closes the views that were abandoned.
    pub(crate) fn expire(&mut self, now: Time) {
        if self.check_at.is_some_and(|at| at <= now) {
            self.open.retain(|_, view| view.until > now);
            self.check_at = self.open.values().map(|view| view.until).min();
        }
    }

    /// Frees space for writes. The other views stay, so that a full node can be backed up.
    pub(crate) fn on_disk_full(&mut self) {
        self.open.retain(|_, view| view.began_on_full_disk);
    }

    /// From now on, all views give way to writes.
    pub(crate) fn on_disk_free(&mut self) {
        self.open.values_mut().for_each(|view| view.began_on_full_disk = false);
    }

    fn insert(&mut self, id @ (shard, _): ViewId, view: OpenView) {
        self.check_at.get_or_insert(view.until);
        self.open.insert(id, view);
        let others = || self.open.range((shard, 0)..=(shard, u64::MAX)).filter(|it| *it.0 != id);
        if others().count() >= VIEWS_PER_SHARD_MAX
            && let Some((&oldest, _)) = others().min_by_key(|(_, view)| view.until)
        {
            self.open.remove(&oldest);
        }
    }

    fn renew(&mut self, id: ViewId, now: Time) -> Option<&OpenView> {
        let view = self.open.get_mut(&id)?;
        view.until = now.after(VIEW_KEPT_FOR);
        Some(view)
    }
}

impl TurnContext {
    /// Opens a view of a leader's state, as a linearizable read.
    pub(crate) fn open_view(
        &mut self,
        id: u64,
        range: KeyRange,
        state_machine: &StateMachine,
    ) -> ResponseBody {
        let (id, applied) = ((state_machine.shard(), id), state_machine.applied());
        let streams = state_machine.stream_view(self.engine.as_ref(), range);
        let (changed_at, has_streams) = (state_machine.streams_changed_at(), streams.is_some());
        if let Some(streams) = streams {
            let (until, began_on_full_disk) =
                (self.now.after(VIEW_KEPT_FOR), self.disk_full.is_some());
            self.stream_views.insert(id, OpenView { streams, applied, until, began_on_full_disk });
        }
        let opened = OpenedView { node: self.config.node, applied, changed_at, has_streams };
        ResponseBody::StreamView(ViewResponse::Opened(opened))
    }

    /// Serves a request that needs no replica. Returns `None` for one that opens a view.
    pub(crate) fn use_view(
        &mut self,
        shard: ShardId,
        ViewRequest { id, op }: &ViewRequest,
    ) -> Option<Result<ResponseBody, Failure>> {
        let id = (shard, *id);
        match op {
            ViewOp::Open(_) => return None,
            ViewOp::Read(applied, query) => return Some(self.read_view(id, *applied, query)),
            ViewOp::Renew => _ = self.stream_views.renew(id, self.now),
            ViewOp::Close => _ = self.stream_views.open.remove(&id),
        }
        Some(Ok(ResponseBody::StreamView(ViewResponse::Done)))
    }

    fn read_view(
        &mut self,
        id: ViewId,
        applied: LogIndex,
        query: &ViewQuery,
    ) -> Result<ResponseBody, Failure> {
        if self.has_read_enough() {
            let text = "read of a view refused: the lane is busy with large reads";
            return Err(Failure::new(Code::Overloaded, text));
        }
        // A late copy of an earlier `Open` may have replaced the view.
        let Some(view) = self.stream_views.renew(id, self.now).filter(|it| it.applied == applied)
        else {
            let (node, shard) = (self.config.node, id.0);
            let text = format!(
                "node {node} has closed its view of the streams of shard {shard}, as it does at a \
                 restart and when its disk becomes full"
            );
            return Err(Failure::new(Code::NotFound, text));
        };
        let page = view.streams.read(query)?;
        self.bytes_read += page.cost();
        Ok(ResponseBody::StreamView(page))
    }
}
