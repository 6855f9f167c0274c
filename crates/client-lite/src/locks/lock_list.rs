//! Lists the locks of a keyspace.

use atoll_api::ListedLock;
use atoll_base::Failure;
use atoll_cluster::{RequestBody, ResponseBody};

use crate::kv::keyspace::Keyspace;
use crate::rpc::call::{Where, unexpected};
use crate::rpc::keys::Keys;

/// Locks that one call returns.
const LOCKS_MAX: u32 = 1000;

impl Keyspace {
    /// Lists the first `limit` (at most 1000) locks, semaphores and elections among `names`, with
    /// their holders and waiters. Shards are read one after the other, not at one moment.
    ///
    /// # Errors
    /// As [`Keyspace::get`].
    ///
    /// # Examples
    /// ```no_run
    /// # use atoll_client_lite::{Failure, Keys, Keyspace};
    /// # async fn example(keyspace: Keyspace) -> Result<(), Failure> {
    /// for lock in keyspace.locks(&Keys::prefix("report/"), 100).await? {
    ///     println!("{:?}: {} waiting", lock.name, lock.info.busy.waiting);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn locks(&self, names: &Keys, limit: u32) -> Result<Vec<ListedLock>, Failure> {
        let deadline = self.deadline();
        let mut locks = Vec::new();
        let mut next = Some(names.start().clone());
        while let Some(from) = next.filter(|from| names.end().is_none_or(|end| from < end)) {
            let limit = limit.min(LOCKS_MAX).saturating_sub(locks.len() as u32);
            if limit == 0 {
                break;
            }
            let at = self.part_key(&from).await?;
            let before = self.inner().end_of_shard(&at)?;
            let body = RequestBody::Locks { from, limit };
            let page = match self.inner().read(Where::Owner(&at), body, deadline).await?.1 {
                ResponseBody::Locks(page) => page,
                other => return Err(unexpected("a list of locks", &other)),
            };
            next = before.into_iter().chain(self.inner().end_of_shard(&at)?).min();
            let end = next.iter().chain(names.end()).min();
            locks.extend(page.into_iter().take_while(|lock| end.is_none_or(|end| lock.name < end)));
        }
        Ok(locks)
    }
}
