//! The audit of the long polls of streams.

use atoll_cluster::{MessagesQuery, ReadFrom, StreamQuery};
use atoll_state_machine::StateMachine;
use atoll_state_machine::stream::PageSize;
use atoll_storage::Engine;

use super::Deliveries;
use crate::audit::Audit;

impl Deliveries {
    /// `leading` is the state of the replica, if it leads.
    pub(crate) fn audit(
        &self,
        leading: Option<&StateMachine>,
        engine: &dyn Engine,
        audit: &mut Audit,
    ) {
        let Self { workers, readers, changed_workers, changed_streams, over_limit, infos, counts } =
            self;
        let of_workers = workers.values().map(|(caller, _)| caller).chain(over_limit);
        let queries = readers.values().flatten().chain(infos).map(|(caller, _)| caller);
        of_workers.chain(queries).for_each(|caller| audit.waits(caller));
        let are_needed = readers.values().all(|waiting| !waiting.is_empty());
        audit.require(are_needed, "a stream without readers has no list of them");
        audit.ends(changed_workers.is_empty() && changed_streams.is_empty(), "polls to repeat");
        audit.ends(!counts.has_more(), "counts of messages");
        let Some(state_machine) = leading else {
            let is_idle = self.len() == 0 && !self.has_more();
            return audit.require(is_idle, "only a leader has long polls");
        };
        // A poll that misses its wake-up still ends at its deadline, so its caller only sees a delay.
        for (name, (_, after)) in workers.iter().filter(|it| !changed_workers.contains(it.0)) {
            let (stream, consumer, worker) = name;
            let found = state_machine.deliveries(engine, stream, consumer, *worker, *after, 1);
            let has_nothing = found.is_ok_and(|deliveries| deliveries.is_empty());
            audit.require(has_nothing, "a worker waits only while it has no new delivery");
        }
        for (stream, waiting) in readers.iter().filter(|it| !changed_streams.contains(it.0)) {
            let next = state_machine.next_offset(stream);
            audit.require(next.is_ok(), "a reader waits only for a stream that exists");
            for (_, query) in waiting {
                if let StreamQuery::Messages(MessagesQuery { from: ReadFrom::Offset(from), .. }) =
                    query
                    && let Ok(next) = next
                    && *from < next
                {
                    let size = PageSize { messages: 1, bytes: 1 };
                    let page = state_machine.messages(engine, stream, None, *from, size);
                    let has_nothing = page.is_ok_and(|page| page.messages.is_empty());
                    audit.require(has_nothing, "a reader waits only while it has no new message");
                }
            }
        }
    }
}
