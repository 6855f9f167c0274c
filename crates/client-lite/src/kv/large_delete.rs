//! Deletes ranges that exceed the limits of one command.

use atoll_base::{Code, Failure, Happened};

use super::keyspace::{Keyspace, Previous};
use crate::rpc::keys::Keys;

/// Keys per batch. A node also limits the bytes of a page, far below those of a delete.
const BATCH_KEYS: u64 = 10_000;

impl Keyspace {
    /// Deletes a range of any size, one shard after the other, and returns the number of keys.
    ///
    /// Where a shard has more than [`Keyspace::delete_range`] takes (100,000 keys or 64 MiB), its
    /// keys are read and deleted in batches. Each batch has its own revision and timeout, and keys
    /// that are written meanwhile may stay.
    ///
    /// # Errors
    /// As [`Keyspace::delete_range`]. Repeating the call deletes the rest.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
    /// let old = atoll_client_lite::Keys::prefix("2019/");
    /// println!("{} deleted", client.keyspace("logs").delete_in_batches(old).await?);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn delete_in_batches(&self, keys: Keys) -> Result<u64, Failure> {
        let keys = &keys;
        let delete = |it: Self| async move { it.delete_from_shards(keys.clone()).await };
        Ok(self.in_one_keyspace(delete).await?.1)
    }

    async fn delete_from_shards(&self, keys: Keys) -> Result<u64, Failure> {
        let mut count = 0;
        for shard in self.shards(&keys, self.deadline()).await? {
            let ended = match shard.protocol.is_hashed() {
                true => self.delete_hashed(keys.clone(), &mut count).await,
                false => {
                    self.delete_part(keys.clip(&shard.start, shard.end.as_ref()), &mut count).await
                }
            };
            match ended {
                Ok(()) if shard.protocol.is_hashed() => break,
                Err(failure) if count > 0 => return Err(failure.with_happened(Happened::Maybe)),
                ended => ended?,
            }
        }
        Ok(count)
    }

    async fn delete_part(&self, keys: Keys, count: &mut u64) -> Result<(), Failure> {
        match self.delete_range(keys.clone(), Previous::Drop).await {
            Err(failure) if failure.code == Code::TooLarge => self.delete_pages(keys, count).await,
            ended => ended.map(|deleted| *count += deleted.count),
        }
    }

    /// A leaderless shard refuses no size, but holds all keys of a delete in memory.
    async fn delete_hashed(&self, keys: Keys, count: &mut u64) -> Result<(), Failure> {
        if keys != Keys::one(keys.start().clone()) {
            match self.delete_pages(keys.clone(), count).await {
                // The caller may be allowed to write only.
                Err(failure) if failure.code == Code::PermissionDenied => {}
                ended => return ended,
            }
        }
        self.delete_part(keys, count).await
    }

    async fn delete_pages(&self, keys: Keys, count: &mut u64) -> Result<(), Failure> {
        // The values only limit the size of a batch.
        let (reader, mut rest) = (self.clone().last_writer_wins(), Some(keys));
        while let Some(keys) = rest {
            // A new scan each time: the revision of the last one may be compacted.
            let mut scan = reader.scan(keys.clone()).shard_by_shard().page_keys(BATCH_KEYS);
            scan.next_page().await?;
            rest = scan.remaining().cloned();
            let batch = keys.clip(keys.start(), rest.as_ref().map(Keys::start));
            *count += self.delete_range(batch, Previous::Drop).await?.count;
        }
        Ok(())
    }
}
