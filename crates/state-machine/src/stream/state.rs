//! The in-memory state of a stream.

use std::collections::BTreeMap;

use atoll_base::Timestamp;
use bytes::Bytes;

use super::consumer::Consumer;
use super::ids::MessageIds;
use crate::stream_op::StreamOptions;

/// A stream without its messages.
#[derive(Debug)]
pub(crate) struct StreamState {
    pub(super) options: StreamOptions,
    pub(super) birth: u64,
    pub(super) first: u64,
    pub(super) next: u64,
    /// Total encoded size of its messages.
    pub(super) bytes: u64,
    /// When the first message was appended.
    pub(super) oldest: Option<Timestamp>,
    /// When the last delayed message is due; 0 if there never was one.
    pub(super) delayed_until: Timestamp,
    /// The stream is being deleted incrementally and accepts no commands.
    pub(super) is_deleted: bool,
    pub(super) consumers: BTreeMap<Bytes, Consumer>,
    pub(super) ids: MessageIds,
}

impl StreamState {
    pub(super) fn new(options: StreamOptions, birth: u64) -> Self {
        Self {
            options,
            birth,
            first: 1,
            next: 1,
            bytes: 0,
            oldest: None,
            delayed_until: Timestamp(0),
            is_deleted: false,
            consumers: BTreeMap::new(),
            ids: MessageIds::default(),
        }
    }
}
