//! Checks the invariants of each lane between two turns, and the requests that it holds
//! (`atoll_node::audit`).

use atoll_node::audit::Audit;

use super::node::SimNode;
use crate::check::{Violation, require};

impl SimNode {
    /// Audits the lanes, and the parts that they share. Returns an audit for each.
    pub(super) fn audit(&mut self) -> Result<Vec<Audit>, Violation> {
        let node = self.id;
        let Some(running) = &mut self.running else { return Ok(Vec::new()) };
        let mut shared = Audit::default();
        running.monitor.audit(&mut shared);
        running.catch_up_queue.audit(&mut shared);
        let mut audits = vec![shared];
        for lane in &mut running.lanes {
            let audit = lane.lane.audit();
            if let Some(responses) = &mut lane.responses {
                let with_node = |it: Violation| format!("{} on node {node}", it.what);
                responses.check(&audit).map_err(|it| Violation::new(it.checker, with_node(it)))?;
            }
            audits.push(audit);
        }
        let violation = audits.iter().flat_map(|audit| &audit.violations).next();
        require(violation.is_none(), "lane invariants", || {
            format!("on node {node} this does not hold: {violation:?}")
        })?;
        Ok(audits)
    }
}
