//! A client that only collects its responses, for a script that sends the requests itself.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use atoll_base::{Failure, NodeId};
use atoll_cluster::{CallerId, ResponseBody, ShardResponse};

use super::ClientContext;
use super::agent::Agent;
use crate::fabric::Token;

/// Responses by request id. A broken stream is ignored, as if the other end were silent.
#[derive(Clone, Default)]
pub(crate) struct Inbox(Rc<RefCell<BTreeMap<u64, Result<ResponseBody, Failure>>>>);

impl Inbox {
    #[cfg(feature = "injected-bugs")]
    pub(crate) fn has(&self, id: u64) -> bool {
        self.0.borrow().contains_key(&id)
    }

    pub(crate) fn take(&self, id: u64) -> Option<Result<ResponseBody, Failure>> {
        self.0.borrow_mut().remove(&id)
    }
}

impl Agent for Inbox {
    fn start(&mut self, _: &mut ClientContext<'_>) {}
    fn on_timer(&mut self, _: Token, _: &mut ClientContext<'_>) {}
    fn on_broken(&mut self, _: NodeId, _: CallerId, _: &mut ClientContext<'_>) {}
    fn on_answer(&mut self, answer: ShardResponse, _: &mut ClientContext<'_>) {
        self.0.borrow_mut().insert(answer.id, answer.body);
    }
}
