//! Writes an object: with one request if it is small, or else in parts, one of them in flight while
//! the next is filled.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use atoll_fs::objects::Upload;
use object_store::aws::AmazonS3;
use object_store::path::Path;
use object_store::{Error, MultipartUpload, ObjectStore as _, ObjectStoreExt as _, PutMode};

use super::connector::COMPLETION_MODE;
use super::requests::Pending;
use super::{Bucket, explained};

const PART_BYTES_MIN: usize = 8 << 20;
/// S3 takes 10,000 parts. Their size doubles after so many, up to 256 MiB, which allows 1.4 TiB.
const PARTS_PER_SIZE: usize = 1000;
const DOUBLINGS_MAX: usize = 5;
/// How long a dropped upload tries to remove its parts.
const ABORT_TIME: Duration = Duration::from_secs(5);

pub(super) struct PartUpload {
    bucket: Arc<Bucket>,
    key: Path,
    /// The condition under which the object is replaced.
    mode: PutMode,
    buffer: Vec<u8>,
    /// Begins with the first full part.
    upload: Option<Box<dyn MultipartUpload>>,
    in_flight: Option<Pending<Result<(), Error>>>,
    parts: usize,
}

impl PartUpload {
    pub(super) fn new(bucket: Arc<Bucket>, key: Path, mode: PutMode) -> Self {
        Self { bucket, key, mode, buffer: Vec::new(), upload: None, in_flight: None, parts: 0 }
    }

    fn part_bytes(&self) -> usize {
        PART_BYTES_MIN << DOUBLINGS_MAX.min(self.parts / PARTS_PER_SIZE)
    }

    fn send_part(&mut self) -> io::Result<()> {
        self.await_part()?;
        let upload = match &mut self.upload {
            Some(upload) => upload,
            none @ None => {
                let key = self.key.clone();
                none.insert(self.bucket.call(|it| async move { it.put_multipart(&key).await })?)
            }
        };
        let part = upload.put_part(std::mem::take(&mut self.buffer).into());
        self.in_flight = Some(self.bucket.requests.spawn(part));
        self.parts += 1;
        Ok(())
    }

    fn await_part(&mut self) -> io::Result<()> {
        self.in_flight.take().map_or(Ok(()), |part| part.wait()?.map_err(explained))
    }
}

impl Write for PartUpload {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if self.buffer.len() == self.part_bytes() {
            self.send_part()?;
        }
        let len = data.len().min(self.part_bytes() - self.buffer.len());
        self.buffer.extend_from_slice(&data[..len]);
        Ok(len)
    }

    /// Parts have a minimum size, so nothing can be sent early.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Upload for PartUpload {
    fn finish(mut self: Box<Self>) -> io::Result<()> {
        if self.upload.is_some() {
            self.send_part()?;
            self.await_part()?;
        }
        let (key, content) = (self.key.clone(), std::mem::take(&mut self.buffer));
        let mode = self.mode.clone();
        let Some(mut upload) = self.upload.take() else {
            let put =
                async move |it: AmazonS3| it.put_opts(&key, content.into(), mode.into()).await;
            return self.bucket.call(put).map(drop);
        };
        let complete =
            async move { (COMPLETION_MODE.scope(mode, upload.complete()).await, upload) };
        let (completed, upload) = self.bucket.requests.spawn(complete).wait()?;
        self.upload = completed.is_err().then_some(upload);
        completed.map(drop).map_err(explained)
    }
}

impl Drop for PartUpload {
    fn drop(&mut self) {
        self.in_flight = None;
        if let Some(mut upload) = self.upload.take() {
            let abort = async move { tokio::time::timeout(ABORT_TIME, upload.abort()).await };
            // Parts that stay are invisible, and a lifecycle rule of the bucket removes them.
            let _ = self.bucket.requests.spawn(abort).wait();
        }
    }
}
