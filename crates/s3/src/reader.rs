//! Reads an object in ranges that grow while it is read in order, with the next range in flight.
//! So a look at its first bytes is cheap, and a slow reader holds no response open.

use std::io::{self, Read, Seek, SeekFrom};
use std::sync::Arc;

use atoll_fs::objects::Object;
use bytes::{Buf as _, Bytes};
use object_store::path::Path;
use object_store::{Error, GetOptions, ObjectMeta, ObjectStore as _};

use super::requests::Pending;
use super::{Bucket, explained};

const RANGE_BYTES_MIN: u64 = 128 << 10;
const RANGE_BYTES_MAX: u64 = 4 << 20;

pub(super) struct ObjectReader {
    bucket: Arc<Bucket>,
    key: Path,
    object: Object,
    offset: u64,
    /// The bytes from `offset` on.
    buffer: Bytes,
    /// The range after the buffer.
    next: Option<Pending<Result<(ObjectMeta, Bytes), Error>>>,
    range_bytes: u64,
}

impl ObjectReader {
    pub(super) fn new(bucket: Arc<Bucket>, key: Path, object: Object) -> Self {
        let (buffer, range_bytes) = (Bytes::new(), RANGE_BYTES_MIN);
        Self { bucket, key, object, offset: 0, buffer, next: None, range_bytes }
    }

    fn request(&mut self, from: u64) -> Pending<Result<(ObjectMeta, Bytes), Error>> {
        let range = from..self.object.len.min(from + self.range_bytes);
        self.range_bytes = RANGE_BYTES_MAX.min(4 * self.range_bytes);
        let (store, key) = (self.bucket.store.clone(), self.key.clone());
        self.bucket.requests.spawn(async move {
            let found = store.get_opts(&key, GetOptions::new().with_range(Some(range))).await?;
            Ok((found.meta.clone(), found.bytes().await?))
        })
    }

    fn fill(&mut self) -> io::Result<()> {
        let is_first = self.range_bytes == RANGE_BYTES_MIN;
        let pending = self.next.take().unwrap_or_else(|| self.request(self.offset));
        let (found, bytes) = pending.wait()?.map_err(explained)?;
        if self.bucket.describe(&found) != self.object {
            return Err(io::Error::other("the object was replaced after it was listed"));
        }
        if bytes.is_empty() {
            return Err(io::Error::other("the store sent an empty range"));
        }
        let end = self.offset + bytes.len() as u64;
        self.buffer = bytes;
        self.next = (end < self.object.len && !is_first).then(|| self.request(end));
        Ok(())
    }
}

impl Read for ObjectReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.buffer.is_empty() && self.offset < self.object.len {
            self.fill()?;
        }
        let len = into.len().min(self.buffer.len());
        self.buffer.copy_to_slice(&mut into[..len]);
        self.offset += len as u64;
        Ok(len)
    }
}

impl Seek for ObjectReader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let offset = match to {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::Current(by) => self.offset.checked_add_signed(by),
            SeekFrom::End(by) => self.object.len.checked_add_signed(by),
        };
        let offset = offset.ok_or(io::ErrorKind::InvalidInput)?;
        if offset != self.offset {
            (self.offset, self.buffer, self.next) = (offset, Bytes::new(), None);
            self.range_bytes = RANGE_BYTES_MIN;
        }
        Ok(offset)
    }
}
