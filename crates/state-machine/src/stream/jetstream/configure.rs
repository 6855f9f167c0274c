//! Creates streams with extras and changes their options.

use atoll_api::load_op::NUMBER_MAX;
use atoll_api::pull_op::{Extras, Keep, METADATA_BYTES_MAX};
use atoll_api::{Retention, StreamOptions};
use atoll_base::{Code, Feature};
use bytes::Bytes;

use crate::counters::FormatRules;
use crate::step::Step;
use crate::stop::{Stop, check_size, refuse};
use crate::stream::state::{Restore, StreamState};
use crate::stream::table::{StreamTable, check_options, text};

/// A stream that begins here has offsets left that a restore accepts.
const FIRST_MAX: u64 = NUMBER_MAX / 2;

impl StreamState {
    pub(crate) fn check_extended(&self, name: &Bytes) -> Result<&Extras, Stop> {
        match self.extras() {
            Some(extras) => Ok(extras),
            None => {
                let text = format!("stream {} was not created through JetStream", text(name));
                refuse(Code::InvalidArgument, text)
            }
        }
    }

    /// Checks that the stream may keep its messages by another rule from now on.
    fn check_new_keep(&self, name: &Bytes, keep: Keep, rules: FormatRules) -> Result<(), Stop> {
        let name = text(name);
        if !rules.has(Feature::RetentionChanges) || [self.keep(), keep].contains(&Keep::UntilAcked)
        {
            let text = format!("the retention of stream {name} can't be changed");
            return refuse(Code::InvalidArgument, text);
        }
        let obstacle = if self.extras().is_some_and(|it| it.is_sealed) {
            "is sealed"
        } else if self.consumers.len() > self.pull_consumers()
            || self.controls.consumers.values().any(|it| it.has_limits())
        {
            "has consumers for workers of Atoll's own API"
        } else if self.sweep_from.is_some() || self.restore() != Restore::Done {
            "is still removing messages after an earlier change"
        } else {
            return Ok(());
        };
        let text = format!("the retention of stream {name} can't be changed: it {obstacle}");
        refuse(Code::PreconditionFailed, text)
    }
}

pub(crate) fn check_extras(options: StreamOptions, extras: &Extras) -> Result<(), Stop> {
    if options.retention != Retention::Limits {
        return refuse(Code::InvalidArgument, "a work stream can't have JetStream's options");
    }
    check_options(options)?;
    Ok(check_size("metadata", extras.metadata.len() as u64, METADATA_BYTES_MAX as u64)?)
}

impl StreamTable {
    pub(crate) fn create_extended(
        &mut self,
        name: &Bytes,
        options: StreamOptions,
        extras: Extras,
        first: u64,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        check_extras(options, &extras)?;
        if first > FIRST_MAX {
            let text = format!("the first offset is {first}, limit is {FIRST_MAX}");
            return refuse(Code::InvalidArgument, text);
        }
        if let Ok(found) = self.live(name) {
            if found.options == options && found.extras() == Some(&extras) {
                return Ok(());
            }
            let text = format!("stream {} already exists with other options", text(name));
            return refuse(Code::AlreadyExists, text);
        }
        self.create(name.clone(), options, step)?;
        let stream = self.live_mut(name)?;
        stream.set_extras(extras);
        stream.skip_offsets(first);
        Ok(())
    }

    /// Applies [`PullOp::AllowTtl`](atoll_api::pull_op::PullOp::AllowTtl).
    pub(crate) fn allow_ttl(&mut self, name: &Bytes, rules: FormatRules) -> Result<(), Stop> {
        let stream = self.live(name)?;
        let extras = Extras { allows_ttl: true, ..stream.check_extended(name)?.clone() };
        self.reconfigure(name, stream.options, extras, rules)
    }

    pub(crate) fn reconfigure(
        &mut self,
        name: &Bytes,
        options: StreamOptions,
        mut extras: Extras,
        rules: FormatRules,
    ) -> Result<(), Stop> {
        check_extras(options, &extras)?;
        let stream = self.live_mut(name)?;
        let before = stream.check_extended(name)?;
        extras.allows_ttl |= before.allows_ttl;
        if (stream.options, before) == (options, &extras) {
            return Ok(());
        }
        if before.is_sealed && !extras.is_sealed {
            return refuse(Code::InvalidArgument, format!("stream {} is sealed", text(name)));
        }
        let changes_keep = before.keep != extras.keep;
        if changes_keep {
            stream.check_new_keep(name, extras.keep, rules)?;
        }
        // 0 is no limit.
        if extras.per_subject_max.wrapping_sub(1) < before.per_subject_max.wrapping_sub(1) {
            if extras.keep != Keep::Limits && stream.count() > 0 {
                let name = text(name);
                let text =
                    format!("the limit per subject of {name} is lowered only when it is empty");
                return refuse(Code::InvalidArgument, text);
            }
            stream.sweep_from = Some(1);
        }
        if changes_keep && extras.keep == Keep::WhileWanted {
            stream.sweep_from = Some(1);
        }
        stream.options = options;
        stream.set_extras(extras);
        stream.count_edit();
        self.removable.insert(name.clone());
        if changes_keep {
            // From now on it may have messages for its dead-letter stream.
            self.with_spent.insert(name.clone());
        }
        Ok(())
    }
}
