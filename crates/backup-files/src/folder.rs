//! Where the files of a backup are, in a folder or an object store, and how they are packed.

use std::fs::File;
use std::io::{self, Read};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use atoll_fs::objects::{ObjectStore, is_url, join};

use super::encryption::{Identity, Recipient};

/// The folder of a backup. As a path it is for local files and for messages.
#[derive(Clone, Debug)]
pub struct Folder {
    path: PathBuf,
    store: Option<Arc<dyn ObjectStore>>,
    /// Whether new blocks are compressed. Those that are encrypted always are.
    is_compressed: bool,
    /// New blocks are encrypted to these keys, if there are any.
    pub recipients: Vec<Recipient>,
    /// These keys decrypt blocks.
    pub identities: Vec<Identity>,
}

impl Folder {
    /// The folder at a path or at a URL `s3://BUCKET/FOLDER`.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        let path = path.into();
        let store = path.to_str().is_some_and(is_url).then(atoll_s3::store);
        Self { path, store, is_compressed: false, recipients: Vec::new(), identities: Vec::new() }
    }

    /// Another folder with the same keys and compression.
    pub fn at(&self, path: impl Into<PathBuf>) -> Self {
        let Self { path, store, .. } = Self::new(path);
        // A new store would open new connections, for each link of a chain.
        let store = store.map(|new| self.store.clone().unwrap_or(new));
        Self { path, store, ..self.clone() }
    }

    /// Compresses new blocks.
    pub fn compressed(self) -> Self {
        Self { is_compressed: true, ..self }
    }

    /// Encrypts new blocks to these keys too.
    pub fn encrypted_to(mut self, recipients: impl IntoIterator<Item = Recipient>) -> Self {
        self.recipients.extend(recipients);
        self.recipients.sort_by_key(ToString::to_string);
        self.recipients.dedup_by_key(|recipient| recipient.to_string());
        self
    }

    /// Whether new blocks are packed, which needs version 4.
    pub fn packs(&self) -> bool {
        self.is_compressed || !self.recipients.is_empty()
    }

    /// The public keys as a manifest has them.
    pub fn recipient_texts(&self) -> Vec<String> {
        self.recipients.iter().map(ToString::to_string).collect()
    }

    /// The object store, unless the folder is local.
    pub fn store(&self) -> Option<&Arc<dyn ObjectStore>> {
        self.store.as_ref()
    }

    /// The URL of a file in an object store.
    pub fn url(&self, name: &str) -> String {
        join(&self.path.to_string_lossy(), name)
    }

    /// A file and its length.
    pub fn open(&self, name: &str) -> io::Result<(Box<dyn Read + Send>, u64)> {
        let Some(store) = &self.store else {
            let file = File::open(self.path.join(name))?;
            let len = file.metadata()?.len();
            return Ok((Box::new(file), len));
        };
        let missing = || io::Error::new(io::ErrorKind::NotFound, "there is no such object");
        let object = store.find(&self.url(name))?.ok_or_else(missing)?;
        Ok((store.open(&object)?, object.len))
    }
}

impl Deref for Folder {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.path
    }
}
