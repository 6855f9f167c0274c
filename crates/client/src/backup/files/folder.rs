//! Where the files of a backup are read from: a folder, or an object store.

use std::fs::File;
use std::io::{self, Read};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use atoll_storage::objects::{ObjectStore, is_url, join};

/// The folder of a backup. As a path it is for local files and for messages.
#[derive(Clone, Debug)]
pub struct Folder {
    path: PathBuf,
    store: Option<Arc<dyn ObjectStore>>,
}

impl Folder {
    /// The folder at a path or at a URL `s3://BUCKET/FOLDER`.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        let path = path.into();
        let store = path.to_str().is_some_and(is_url).then(crate::s3::store);
        Self { path, store }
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
