//! The settings of a log.

use super::error::LogError;
use super::segment::SEGMENT_HEADER_BYTES;

/// Settings of a log.
#[derive(Clone, Debug)]
pub struct LogOptions {
    /// Bytes of a new segment, a multiple of 8. Segments of another size are used up as they are.
    pub segment_bytes: u32,
    /// Prepared segments to keep ready.
    pub spare_segments: usize,
    /// The most that one record may take in a segment, header included.
    pub record_bytes_max: usize,
    /// Payloads that a recovered [`ShardLog`](super::ShardLog) keeps in memory.
    pub shard_payload_bytes_max: usize,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self {
            segment_bytes: 64 << 20,
            spare_segments: 1,
            record_bytes_max: 16 << 20,
            shard_payload_bytes_max: 1 << 20,
        }
    }
}

impl LogOptions {
    pub(super) fn check(&self) -> Result<(), LogError> {
        let space = (self.segment_bytes as usize).saturating_sub(SEGMENT_HEADER_BYTES as usize);
        let reason = if !self.segment_bytes.is_multiple_of(8) || self.segment_bytes > 1 << 30 {
            format!("segment_bytes {} is not a multiple of 8 up to 2^30", self.segment_bytes)
        } else if self.record_bytes_max > space || self.record_bytes_max < 256 {
            format!("record_bytes_max {} is not within 256..={space}", self.record_bytes_max)
        } else {
            return Ok(());
        };
        Err(LogError::BadOptions { reason })
    }
}
