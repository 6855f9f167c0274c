//! Refuses a revocation that would not take effect.
//!
//! A permission on a stream extends to the stream's subjects, and [`OPEN_SUBJECTS`] to the subjects
//! that no role names. Through either, a user could keep what an administrator has taken away.

use std::collections::BTreeMap;

use atoll_api::TxnStep;
use atoll_base::{Code, Failure, injected_bug};

use super::{Action, Auth, AuthChange, Check, Level, OPEN_SUBJECTS, ROOT, Rights};
use crate::catalog::StreamSubjects;

impl AuthChange {
    /// Returns whether it can take a permission from a user that stays.
    pub(crate) fn may_revoke(&self) -> bool {
        matches!(
            self,
            // A grant replaces the action of a permission.
            Self::Revoke { .. }
                | Self::RevokeRole { .. }
                | Self::DeleteRole { .. }
                | Self::Grant { .. }
        )
    }

    /// Checks that no user keeps or gains the subjects that this change revokes.
    ///
    /// # Errors
    /// `PreconditionFailed` naming what must be done first.
    pub(crate) fn check_revocation(
        &self,
        before: &Auth,
        streams: &StreamSubjects,
    ) -> Result<(), Failure> {
        let mut after = before.clone();
        for step in self.steps(before)? {
            match step {
                TxnStep::Put(put) => after.apply(&put.key, Some(&put.value), before.revision),
                TxnStep::Delete(delete) => after.apply(&delete.key, None, before.revision),
                _ => {}
            }
        }
        // Users with the same roles have the same rights.
        let pairs = before.users.iter().filter_map(|(name, old)| {
            let new = after.users.get(name)?;
            Some(((&old.roles, &new.roles), (name, old, new)))
        });
        let kept = BTreeMap::from_iter(pairs).into_values().find_map(|(name, old, new)| {
            let (kept, remedy) =
                kept_by_stream(&before.rights_of(old), &after.rights_of(new), streams)?;
            Some(format!("user {name} would keep {kept}; {remedy}"))
        });
        match kept.or_else(|| opened(before, &after)) {
            Some(why) if !injected_bug!(RevocationOutlived) => {
                Err(Failure::new(Code::PreconditionFailed, format!("revocation refused: {why}")))
            }
            _ => Ok(()),
        }
    }
}

/// Describes subjects that a user loses and could still use through a stream, and the remedy.
fn kept_by_stream(
    old: &Rights,
    new: &Rights,
    streams: &StreamSubjects,
) -> Option<(String, &'static str)> {
    if new.level() > Level::User {
        return None;
    }
    let granted = [Action::Read, Action::Write]
        .map(|action| old.subjects(action).map(move |it| (action, it)));
    granted.into_iter().flatten().find_map(|(action, pattern)| {
        let is_granted = |wanted: &_| new.subjects(action).any(|it| it.covers(wanted));
        if is_granted(pattern) {
            return None;
        }
        streams.overlapping(pattern.as_str()).into_iter().find_map(|(fed, (keyspace, name))| {
            let lost = pattern.intersection(fed).filter(|it| !is_granted(it))?;
            Check { rights: new, keyspace }.stream(action, name).ok()?;
            let stream = name.escape_ascii();
            Some((
                format!("the subjects {lost} through stream {stream} of keyspace {keyspace}"),
                "first revoke the permission on that stream, or remove its subjects",
            ))
        })
    })
}

/// Describes subjects that no role names any more, if a user would then get them as open ones.
fn opened(before: &Auth, after: &Auth) -> Option<String> {
    let mut users = after.users.values();
    users.find(|it| it.roles.contains(OPEN_SUBJECTS) && !it.roles.contains(ROOT))?;
    let named = after.subject_patterns();
    let is_opened = |old: &_| !named.contains(old) && !named.iter().any(|it| it.covers(old));
    let pattern = before.subject_patterns().into_iter().find(is_opened)?;
    Some(format!(
        "it would open the subjects {pattern} to the users of role {OPEN_SUBJECTS}; first delete that \
         role, or grant the subjects to a role without users"
    ))
}
