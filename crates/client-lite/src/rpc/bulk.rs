//! Lets bulk work slow down at a rate quota instead of failing.

tokio::task_local! {
    static BULK: ();
}

/// Runs `work` so that waiting for a rate quota, or for the engine of a node to catch up with its
/// writes, does not count against the timeouts of its requests.
/// Any other failure still ends a request at its timeout. Tasks that `work` spawns are not affected.
///
/// ```no_run
/// # async fn example(orders: atoll_client_lite::Keyspace) -> Result<(), atoll_client_lite::Failure> {
/// let batch = (0..100_000).fold(orders.batch(), |all, n| all.put(format!("order/{n}"), "new"));
/// atoll_client_lite::wait_for_rate_quotas(batch.commit()).await?;
/// # Ok(())
/// # }
/// ```
pub fn wait_for_rate_quotas<F: Future>(work: F) -> impl Future<Output = F::Output> {
    BULK.scope((), work)
}

pub(super) fn is_waiting_for_rate_quotas() -> bool {
    BULK.try_with(|()| ()).is_ok()
}
