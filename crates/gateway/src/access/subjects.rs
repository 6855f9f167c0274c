//! The checks of publish-subscribe, for gRPC and NATS alike.

use atoll_base::{Code, Failure};
use atoll_cluster::auth::{
    Action, AuthMode, Check, JETSTREAM_DEFAULT, ProtectedSubjects, Protection, SubjectUse,
};
use atoll_cluster::catalog::StreamName;
use atoll_cluster::subjects::Pattern;
use atoll_runtime::driver::Subscription;
use bytes::Bytes;

use super::{Login, Stage};

impl Login {
    /// Checks a step of publishing a message.
    pub fn check_publish(&self, usage: SubjectUse<'_>) -> Result<(), Failure> {
        if matches!(usage, SubjectUse::Store(..)) && self.stage() < Stage::Confirmed {
            return Err(self.access().unconfirmed());
        }
        self.check("publish", |rights| usage.check(rights))
    }

    /// Checks a message that removes all others of its stream.
    pub fn check_purge(&self, (keyspace, stream): &StreamName) -> Result<(), Failure> {
        self.check_stream(Action::ReadWrite, keyspace, stream)
    }

    /// Checks a use of a stream through JetStream's API.
    pub fn check_stream(
        &self,
        action: Action,
        keyspace: &str,
        stream: &Bytes,
    ) -> Result<(), Failure> {
        self.check_confirmed()?;
        self.check("jetstream", |rights| Check { rights, keyspace }.stream(action, stream))
    }

    /// Returns the keyspace whose streams the caller uses through JetStream's API.
    pub fn jetstream_keyspace(&self) -> Result<String, Failure> {
        self.check_confirmed()?;
        Ok(self.identify("jetstream")?.rights.jetstream_keyspace().to_owned())
    }

    /// Checks that the caller may get the deliveries of a JetStream consumer. Those of another
    /// keyspace than its own would look like those of its own stream of that name.
    pub fn check_consumer(&self, keyspace: &str, stream: &Bytes) -> Result<(), Failure> {
        self.check_confirmed()?;
        if self.identify("jetstream")?.rights.jetstream_keyspace() != keyspace {
            let text = format!("delivery refused: the user's JetStream is not in {keyspace}");
            return Err(Failure::new(Code::PermissionDenied, text));
        }
        self.check_stream(Action::ReadWrite, keyspace, stream)
    }

    /// Fails while this node's users may be outdated (ACCESS-4).
    pub fn check_confirmed(&self) -> Result<(), Failure> {
        if self.stage() < Stage::Confirmed { Err(self.access().unconfirmed()) } else { Ok(()) }
    }

    /// Checks a new subscription.
    pub fn check_subscribe(
        &self,
        protected: &ProtectedSubjects,
        pattern: &Pattern,
        queue: Option<&str>,
    ) -> Result<(), Failure> {
        if protected.is_off() {
            return Ok(());
        }
        self.check("subscribe", |rights| protected.check_subscription(rights, pattern, queue))
    }

    /// Returns the queue group that a subscription joins. For advisories each keyspace has groups
    /// of its own, since a node chooses a member without knowing whose advisories it may get.
    pub fn queue_group(&self, pattern: &Pattern, queue: Option<&str>) -> Option<String> {
        let (queue, caller) = (queue?, self.caller().ok());
        if !pattern.as_str().starts_with("$JS.") {
            return Some(queue.to_owned());
        }
        // Without spaces, no client can name the group of another keyspace.
        let queue = queue.replace(' ', "\t");
        match caller.as_ref().map(|it| it.rights.jetstream_keyspace()) {
            None | Some(JETSTREAM_DEFAULT) => Some(queue),
            Some(keyspace) => Some(format!("{queue} in {keyspace}")),
        }
    }

    /// Returns why a subscription must end after a change of rights. An invalid login is no reason:
    /// it ends the connection, and the client may log in again.
    pub fn recheck(
        &self,
        protected: &ProtectedSubjects,
        subscription: &Subscription,
    ) -> Option<Failure> {
        let interest = &subscription.interest;
        let checked = self.check_subscribe(protected, &interest.pattern, interest.queue.as_deref());
        checked.err().filter(|failure| failure.code == Code::PermissionDenied)
    }

    /// Returns whether a subscription to `pattern` may get a message. Logs nothing: a pattern may
    /// match subjects that its user is not meant to see.
    pub fn may_receive(&self, protection: &Protection, pattern: &Pattern) -> bool {
        self.caller().is_ok_and(|it| {
            it.mode != AuthMode::On || protection.check_delivery(&it.rights, pattern).is_ok()
        })
    }
}
