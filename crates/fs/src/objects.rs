//! The interface of an object store such as S3, for backups and the files of jobs.
//!
//! Objects are named by URLs, `s3://BUCKET/KEY`. A *folder* is the common prefix of keys, up to a
//! slash. An object appears whole or not at all. All calls block, and retry for a bounded time.

use std::fmt::Debug;
use std::io::{self, Read, Seek, Write};

/// The start of every URL.
pub const SCHEME: &str = "s3://";

/// Whether a path is the URL of an object or of a folder of objects.
#[must_use]
pub fn is_url(path: &str) -> bool {
    path.starts_with(SCHEME)
}

/// The URL of `name` in a folder.
#[must_use]
pub fn join(folder: &str, name: &str) -> String {
    format!("{}/{name}", folder.trim_end_matches('/'))
}

/// One version of an object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Object {
    /// Its name.
    pub url: String,
    /// Its length in bytes.
    pub len: u64,
    /// Differs after the object was replaced by other content.
    pub version: u32,
}

/// Data that can be read from any offset.
pub trait SeekRead: Read + Seek + Send {}

impl<T: Read + Seek + Send> SeekRead for T {}

/// An object that is being written, in bounded memory. Dropping it discards the data.
pub trait Upload: Write + Send {
    /// Makes the object durable and visible, in place of an earlier one.
    ///
    /// # Errors
    /// If the store refuses it or is unreachable.
    fn finish(self: Box<Self>) -> io::Result<()>;
}

/// Every call fails if the store refuses it or is unreachable.
pub trait ObjectStore: Debug + Send + Sync {
    /// All objects below a folder, at any depth. Pages are fetched as they are needed.
    fn list(&self, folder: &str) -> Box<dyn Iterator<Item = io::Result<Object>>>;

    /// The current version of an object, if it exists.
    fn find(&self, url: &str) -> io::Result<Option<Object>>;

    /// Opens a version. Reads fail once the object has another one.
    fn open(&self, object: &Object) -> io::Result<Box<dyn SeekRead>>;

    /// Starts to write an object.
    fn upload(&self, url: &str) -> io::Result<Box<dyn Upload>>;

    /// As [`Self::upload`], but the store refuses to finish it if another writer has changed the
    /// object since this call.
    fn upload_unless_changed(&self, url: &str) -> io::Result<Box<dyn Upload>>;

    /// Writes a small object unless one of that name exists.
    fn put_if_absent(&self, url: &str, content: &[u8]) -> io::Result<()>;

    /// Deletes an object, if it exists.
    fn delete(&self, url: &str) -> io::Result<()>;

    /// The content of a small object, if it exists.
    fn get(&self, url: &str) -> io::Result<Option<Vec<u8>>> {
        let Some(object) = self.find(url)? else { return Ok(None) };
        let mut content = Vec::new();
        self.open(&object)?.read_to_end(&mut content)?;
        Ok(Some(content))
    }

    /// Writes an object of any size.
    fn put(&self, url: &str, content: &mut dyn Read) -> io::Result<()> {
        let mut upload = self.upload(url)?;
        io::copy(content, &mut upload)?;
        upload.finish()
    }
}
