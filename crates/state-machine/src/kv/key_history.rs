//! The versions of one key, with their times.

use std::ops::Bound;

use atoll_api::refusal::Refusal;
use atoll_api::{DatedVersion, KeyEnd};
use atoll_base::{Failure, Retry, Revision, Timestamp};
use atoll_storage::Engine;
use bytes::Bytes;

use super::read::read_newest;
use super::{ChangeLog, Found, check_holds};
use crate::error::MachineError;
use crate::keys::{history_key, parse_history_key};
use crate::knobs;
use crate::overlay::Reads;
use crate::state_machine::StateMachine;
use crate::stop::Stop;

impl StateMachine {
    /// One page of the readable versions of `key` below revision `before`, the newest first. It
    /// ends before a version whose value is lost.
    ///
    /// # Errors
    /// As [`StateMachine::get`]; [`Refusal::DamagedVersion`] if the page would begin with a lost value.
    pub fn key_history(
        &self,
        engine: &dyn Engine,
        key: &Bytes,
        before: Option<Revision>,
    ) -> Result<Vec<DatedVersion>, Failure> {
        check_holds(&self.scope, key)?;
        let newest = before.map_or(self.state.revision, |it| Revision(it.0.saturating_sub(1)));
        self.versions_until(&&*engine.view(), key, newest).map_err(Stop::into_failure)
    }

    fn versions_until(
        &self,
        reads: &dyn Reads,
        key: &Bytes,
        newest: Revision,
    ) -> Result<Vec<DatedVersion>, Stop> {
        let (scope, oldest) = (&self.scope, self.shape.oldest(&self.state, key, &KeyEnd::Single));
        if newest < oldest {
            return Ok(Vec::new());
        }
        let current = read_newest(reads, scope, key)?.filter(|it| it.record.mod_revision <= newest);
        let span = [newest, Revision::ZERO].map(|it| Bound::Included(history_key(key, it).into()));
        let older = scope.scan(reads, scope.history(), &span.into()).map(|pair| {
            let (place, bytes) = pair?;
            let malformed = || scope.inconsistent("history record has a malformed key");
            let (_, revision) = parse_history_key(&place).ok_or_else(malformed)?;
            Ok::<_, MachineError>((revision, Found::history(scope, bytes)?))
        });
        let (mut page, mut bytes) = (Vec::new(), 0);
        for found in
            current.map(|it| Ok((it.record.mod_revision, Some(it)))).into_iter().chain(older)
        {
            let (revision, found): (Revision, Option<Found>) = found?;
            if found.as_ref().is_some_and(Found::is_lost) {
                if page.is_empty() {
                    return Err(damaged_version(key, revision).into());
                }
                break;
            }
            let record = found.map(|it| it.into_record(scope, key)).transpose()?;
            let kv = record.map(|record| record.with_key(key.clone()));
            bytes += kv.as_ref().map_or(0, |kv| kv.cost());
            page.push(DatedVersion { revision, time: self.time_of(reads, key, revision)?, kv });
            // Still older versions are garbage.
            if revision <= oldest
                || page.len() == knobs::history_page_versions()
                || bytes >= knobs::history_page_bytes()
            {
                break;
            }
        }
        Ok(page)
    }

    /// The commit time of a change of `key`. After a merge another log may have the same revision
    /// for other keys, but that log comes later.
    fn time_of(
        &self,
        reads: &dyn Reads,
        key: &[u8],
        revision: Revision,
    ) -> Result<Option<Timestamp>, MachineError> {
        if revision < self.shape.oldest(&self.state, key, &KeyEnd::Single) {
            return Ok(None);
        }
        let segments = self.segments.list.iter().filter(|it| it.keys.contains(key));
        for log in segments.map(Some).chain([None]).map(|it| ChangeLog::new(&self.scope, it)) {
            let first = log.changes(reads, (revision, 0)).next().transpose()?;
            if let Some(change) = first.filter(|it| it.revision == revision) {
                return Ok(Some(change.times.committed).filter(|time| time.0 > 0));
            }
        }
        Ok(None)
    }
}

fn damaged_version(key: &[u8], revision: Revision) -> Failure {
    let key = key.escape_ascii().to_string();
    let refusal = Refusal::DamagedVersion { key: &key, revision: revision.0 };
    // A node does not return this while it can fetch the value from another voter.
    Failure::from(refusal).with_retry(Retry::Never)
}
