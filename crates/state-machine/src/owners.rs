//! Commands that record their owner, and the query for the owners of a lock.

use std::time::Duration;

use atoll_api::{KeyEnd, LeaseOwner, LeaseReply, OwnedGrant, RangeQuery, Reply};
use atoll_base::{Failure, Feature, LeaseId, Timestamp};
use atoll_storage::Engine;
use bytes::Bytes;

use crate::apply::ApplyBatch;
use crate::state_machine::StateMachine;
use crate::stop::Stop;

impl ApplyBatch<'_> {
    pub(crate) fn owned_grant(&mut self, op: OwnedGrant) -> Result<Reply, Stop> {
        self.require_rules(Feature::LeaseOwners);
        self.kv.leases.check_share(&op.owner, self.kv.scope.shard, &self.kv.limits)?;
        let reply = self.lease(op.grant)?;
        if let Reply::Lease(LeaseReply::Granted { id, .. } | LeaseReply::CopyGranted { id, .. }) =
            &reply
        {
            self.kv.leases.record_owner(*id, (op.owner, self.kv.stamp));
        }
        Ok(reply)
    }
}

impl StateMachine {
    /// Returns the user who has asked for a lease, if one is recorded.
    #[must_use]
    pub fn lease_user(&self, id: LeaseId) -> Option<&str> {
        Some(self.leases.owner(id)?.0.user.as_str()).filter(|user| !user.is_empty())
    }

    /// Returns the owners of the sessions that hold the lock `name`, and of the lease to which the
    /// key `name` is attached. Leases without a recorded owner are left out.
    ///
    /// # Errors
    /// `Damaged` when the engine fails.
    pub fn lease_owners(
        &self,
        engine: &dyn Engine,
        name: Bytes,
        now: Timestamp,
    ) -> Result<Vec<LeaseOwner>, Failure> {
        let holders = self.lock(&name).into_iter().flat_map(|info| info.busy.holders);
        let query = RangeQuery { keys_only: true, ..RangeQuery::new(name, KeyEnd::Single) };
        let keys = self.range(engine.view().as_ref(), &query)?.kvs;
        let leases = holders.map(|it| it.session).chain(keys.iter().filter_map(|kv| kv.lease));
        let owners = leases.filter_map(|lease| {
            let ((owner, granted_at), mut it) = (self.leases.owner(lease)?, LeaseOwner::default());
            (it.lease, it.user, it.host) = (lease, owner.user.clone(), owner.host.clone());
            it.age = Duration::from_millis(now.0.saturating_sub(granted_at.0));
            Some(it)
        });
        Ok(owners.collect())
    }
}
