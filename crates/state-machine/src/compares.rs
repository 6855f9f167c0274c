//! Checks conditions outside of a command, as a transaction that only reads does at its end.

use atoll_api::{Compare, KeyEnd};
use atoll_base::Failure;
use atoll_storage::{Engine, EngineError, ReadView};
use bytes::Bytes;

use crate::keys::Scope;
use crate::kv::{check_covers, holds_in_range, read_current};
use crate::metered::{Meter, PAIR_BYTES, VISITED_BYTES_MAX};
use crate::state_machine::StateMachine;
use crate::stop::Stop;

impl StateMachine {
    /// Whether all conditions hold now.
    ///
    /// # Errors
    /// As [`StateMachine::get`]; `TooLarge` for a range with too many keys.
    pub fn check_compares(
        &self,
        engine: &dyn Engine,
        compares: &[Compare],
    ) -> Result<bool, Failure> {
        self.compares_view(engine).check(compares)
    }

    /// As [`StateMachine::check_compares`], but gives up after about `rows_max` rows. Also returns the
    /// bytes that it has visited.
    pub fn check_compares_within(
        &self,
        engine: &dyn Engine,
        compares: &[Compare],
        rows_max: u64,
    ) -> (Option<Result<bool, Failure>>, u64) {
        // A range without keys takes a seek too, which the meter does not see.
        let (bytes_max, seeks) = (rows_max * PAIR_BYTES, compares.len() as u64 * PAIR_BYTES);
        if seeks > bytes_max {
            return (None, 0);
        }
        let meter = Meter::new(bytes_max);
        // Unlike a view, the engine has a cache of single keys.
        let get = |key: &[u8]| engine.get(self.scope.current(), key);
        let holds = self.compares_view(engine).check_with(get, compares, &meter);
        ((holds.is_ok() || meter.bytes() <= bytes_max).then_some(holds), meter.bytes().max(seeks))
    }

    /// The current keys, for a check at a later time.
    #[must_use]
    pub fn compares_view(&self, engine: &dyn Engine) -> ComparesView {
        let (scope, keys_max) = (self.scope.clone(), self.limits.scan_keys_max);
        ComparesView { view: engine.view(), scope, keys_max }
    }
}

/// The keys of a shard at one moment.
pub struct ComparesView {
    view: Box<dyn ReadView>,
    scope: Scope,
    keys_max: u64,
}

impl ComparesView {
    /// Whether all conditions held at that moment.
    ///
    /// # Errors
    /// As [`StateMachine::check_compares`].
    pub fn check(&self, compares: &[Compare]) -> Result<bool, Failure> {
        let get = |key: &[u8]| self.view.get(self.scope.current(), key);
        self.check_with(get, compares, &Meter::new(VISITED_BYTES_MAX))
    }

    fn check_with(
        &self,
        get: impl Fn(&[u8]) -> Result<Option<Bytes>, EngineError>,
        compares: &[Compare],
        meter: &Meter,
    ) -> Result<bool, Failure> {
        let scope = &self.scope;
        let holds = |compare: &Compare| -> Result<bool, Stop> {
            let key = &compare.key;
            meter.check()?;
            check_covers(scope, key, &compare.end)?;
            if compare.end != KeyEnd::Single {
                return holds_in_range(&meter.on(&&*self.view), scope, self.keys_max, compare);
            }
            let found = read_current(scope, get(key))?.map(|it| it.into_record(scope, key));
            let found = found.transpose()?.map(|record| record.with_key(key.clone()));
            meter.add(key, found.as_ref().map_or(&[], |kv| &kv.value));
            Ok(compare.holds_for(found.as_ref()))
        };
        let first_other = compares.iter().map(holds).find(|it| !matches!(it, Ok(true)));
        first_other.unwrap_or(Ok(true)).map_err(Stop::into_failure)
    }
}
