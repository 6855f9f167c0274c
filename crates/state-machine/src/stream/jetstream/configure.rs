//! Creates streams with extras and changes their options.

use atoll_api::pull_op::{Extras, Keep, METADATA_BYTES_MAX};
use atoll_api::{Retention, StreamOptions};
use atoll_base::Code;
use bytes::Bytes;

use crate::kv::{Stop, check_size, refuse};
use crate::lock::Step;
use crate::stream::state::StreamState;
use crate::stream::table::{StreamTable, check_options, text};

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
        (options, extras): (StreamOptions, Extras),
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        check_extras(options, &extras)?;
        if let Ok(found) = self.live(name) {
            if found.options == options && found.extras() == Some(&extras) {
                return Ok(());
            }
            let text = format!("stream {} already exists with other options", text(name));
            return refuse(Code::AlreadyExists, text);
        }
        self.create(name.clone(), options, step)?;
        self.live_mut(name)?.set_extras(extras);
        Ok(())
    }

    /// Applies [`PullOp::AllowTtl`](atoll_api::pull_op::PullOp::AllowTtl).
    pub(crate) fn allow_ttl(&mut self, name: &Bytes) -> Result<(), Stop> {
        let stream = self.live(name)?;
        let extras = Extras { allows_ttl: true, ..stream.check_extended(name)?.clone() };
        self.reconfigure(name, (stream.options, extras))
    }

    pub(crate) fn reconfigure(
        &mut self,
        name: &Bytes,
        (options, mut extras): (StreamOptions, Extras),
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
        if before.keep != extras.keep {
            let text = format!("the retention of stream {} can't be changed", text(name));
            return refuse(Code::InvalidArgument, text);
        }
        // 0 is no limit.
        if extras.per_subject_max.wrapping_sub(1) < before.per_subject_max.wrapping_sub(1) {
            if extras.keep != Keep::Limits && stream.count() > 0 {
                let name = text(name);
                let text =
                    format!("the limit per subject of {name} is lowered only when it is empty");
                return refuse(Code::InvalidArgument, text);
            }
            stream.added.sweep_from = Some(1);
        }
        stream.options = options;
        stream.set_extras(extras);
        stream.count_edit();
        self.removable.insert(name.clone());
        Ok(())
    }
}
