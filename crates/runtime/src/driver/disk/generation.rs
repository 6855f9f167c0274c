//! The file `GENERATION`, which keeps a node from running on an older copy of its data folder.
//!
//! Such a copy is intact, but lacks votes and entries that the node has acknowledged. So a node
//! raises a number in its folder while it writes. Peers remember the highest number that they have
//! seen, and name it when they connect (LINK-5). They remember it only in memory, so a whole cluster
//! can start from copies of its folders.

use std::fs::OpenOptions;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use atoll_base::checksum::crc32c;
use atoll_base::codec::{Reader, Writer};
use atoll_transport::link::FolderGeneration;

use super::identity::{DataFolder, FolderError};
use crate::driver::node_context::NodeContext;

const FILE: &str = "GENERATION";
/// The least time between two generations.
const INTERVAL: Duration = Duration::from_secs(1);
/// What the file holds once the folder is known to be an older copy.
const OUTDATED: FolderGeneration = FolderGeneration { folder: 0, number: 0 };

/// Reads the generation. A missing or damaged file has none, and the folder then gets a new id.
pub(crate) fn load(folder: &Path) -> Result<Option<FolderGeneration>, FolderError> {
    match std::fs::read(folder.join(FILE)).ok().and_then(|bytes| decode(&bytes)) {
        Some(OUTDATED) => Err(FolderError::OlderCopy { path: folder.to_owned() }),
        // The last process may have ended before its sync.
        found => Ok(found.filter(|it| write(folder, *it).is_ok())),
    }
}

/// Raises the generation until a peer shows that the folder is an older copy. Then stops the node.
pub(crate) async fn maintain(ctx: &NodeContext, folder: &Arc<DataFolder>) {
    let generations = ctx.links.generations();
    let mut covered_bytes = 0;
    while tokio::time::timeout(INTERVAL, generations.outdated()).await.is_err() {
        let log_bytes = ctx.metrics.log_bytes.get();
        // An older copy that runs alone must not reach the number that its peers remember.
        if log_bytes == covered_bytes || !ctx.links.has_live_peer() {
            continue;
        }
        let next = match generations.own() {
            Some(own) => FolderGeneration { number: own.number.saturating_add(1), ..own },
            None => FolderGeneration { folder: RandomState::new().hash_one(ctx.node.0), number: 1 },
        };
        if store(folder, next).await {
            generations.set_own(next);
            covered_bytes = log_bytes;
        }
    }
    // The peers may have restarted before the next start of this node.
    store(folder, OUTDATED).await;
    let error = FolderError::OlderCopy { path: folder.path().to_owned() };
    ctx.fatal_error.send_replace(Some(error.to_string()));
}

/// Returns whether `generation` is durable. The log reports a full or failing disk.
async fn store(folder: &Arc<DataFolder>, generation: FolderGeneration) -> bool {
    let folder = folder.clone();
    let written = tokio::task::spawn_blocking(move || write(folder.path(), generation));
    matches!(written.await, Ok(Ok(())))
}

/// Overwrites the file in place, which takes one sync and no space.
fn write(folder: &Path, generation: FolderGeneration) -> io::Result<()> {
    let path = folder.join(FILE);
    let mut file = OpenOptions::new().create(true).truncate(false).write(true).open(path)?;
    file.write_all(&encode(generation))?;
    file.sync_data()
}

fn encode(generation: FolderGeneration) -> Vec<u8> {
    let mut writer = Writer::default();
    writer.u8(1).u64_fixed(generation.folder).u64_fixed(generation.number);
    let mut bytes = writer.finish();
    bytes.extend(crc32c(&bytes).to_le_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Option<FolderGeneration> {
    let mut reader = Reader::new(bytes.get(1..)?.to_vec().into());
    let (folder, number) = (reader.u64_fixed("folder").ok()?, reader.u64_fixed("number").ok()?);
    Some(FolderGeneration { folder, number }).filter(|it| bytes.starts_with(&encode(*it)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_generation() {
        atoll_fuzz::check_from([encode(OUTDATED)], |bytes| decode(&bytes));
    }

    #[test]
    fn damaged_file_has_no_generation() {
        let generation = FolderGeneration { folder: 2, number: 3 };
        let bytes = encode(generation);
        assert_eq!(bytes[..17], [1, 2, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(decode(&bytes), Some(generation));
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 1;
            assert_eq!([decode(&flipped), decode(&bytes[..at])], [None; 2], "byte {at}");
        }
        assert_eq!(decode(&[0; 21]), None);
    }
}
