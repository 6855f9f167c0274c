//! The sessions of one client id. There is one for each user who has used it (SESSION-7).

use atoll_api::{CommandId, Reply, UserHash};
use atoll_base::{Happened, Timestamp};

use super::replies::Session;

/// Whether two commands with one id may be copies of each other. A copy has no user if it was sent
/// before an upgrade, or while users were not enforced.
pub(super) fn may_be_same_sender(a: Option<UserHash>, b: Option<UserHash>) -> bool {
    a.zip(b).is_none_or(|(a, b)| a == b)
}

/// Sessions in the order of their owners. They are archived and expire together.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct ClientSessions(pub(super) Vec<Session>);

impl ClientSessions {
    pub(super) fn get(&self, owner: Option<UserHash>) -> Option<&Session> {
        self.0.iter().find(|it| it.owner == owner)
    }

    pub(super) fn get_mut(&mut self, owner: Option<UserHash>) -> Option<&mut Session> {
        self.0.iter_mut().find(|it| it.owner == owner)
    }

    pub(super) fn get_or_add(&mut self, owner: Option<UserHash>) -> &mut Session {
        let at = self.0.binary_search_by_key(&owner, |it| it.owner).unwrap_or_else(|at| {
            self.0.reserve_exact(1);
            self.0.insert(at, Session::new(owner));
            at
        });
        &mut self.0[at]
    }

    pub(super) fn last_used(&self) -> Timestamp {
        self.0.iter().map(|it| it.last_used).max().unwrap_or_default()
    }

    pub(super) fn cost(&self) -> u64 {
        self.0.iter().map(Session::cost).sum()
    }

    /// The sessions in which a copy of the user's command may have been applied.
    pub(super) fn of_sender(&self, user: Option<UserHash>) -> impl Iterator<Item = &Session> {
        self.0.iter().filter(move |it| may_be_same_sender(it.owner, user))
    }

    /// The reply to the user's request with this id, if the id was or may have been used.
    pub(super) fn reply_to_retry(&self, id: &CommandId, user: Option<UserHash>) -> Option<Reply> {
        let replies = self.of_sender(user).filter_map(|it| it.reply_to_retry(id));
        // A result comes before an unknown outcome, and that before a refusal.
        replies.min_by_key(|it| (had_no_effect(it), matches!(it, Reply::Failed(_))))
    }
}

fn had_no_effect(reply: &Reply) -> bool {
    matches!(reply, Reply::Failed(it) | Reply::FailedAt(it, _) if it.happened == Happened::No)
}
