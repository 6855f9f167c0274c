//! The audit of the flows of writes.

use super::FlowControl;
use crate::audit::Audit;
use crate::pending_request::PendingRequest;

impl FlowControl {
    pub(crate) fn audit(&self, audit: &mut Audit) {
        let Self { backlog: _, full_since: _, flows, earned_at: _ } = self;
        for waiting in flows.values().flat_map(|flow| &flow.waiting) {
            audit.waits(&PendingRequest::of(&waiting.request));
        }
    }
}
