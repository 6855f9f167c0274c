//! The fast paths of the most frequent calls: those of `etcdserverpb.KV` and of locks.

use std::sync::Arc;

use atoll_gateway::fast_path::FastMethod;
use atoll_gateway::service::FastPaths;
use atoll_transport::stub::etcdserverpb::kv_server::Kv;
use atoll_transport::stub::v3lockpb::lock_server::Lock;

use super::Etcd;
use super::reads::{RANGE, Reads};

impl Etcd {
    /// Returns the methods that bypass tonic's routes.
    pub fn fast_paths(self: &Arc<Self>) -> FastPaths {
        macro_rules! method {
            ($path:expr, $name:ident) => {
                FastMethod::new($path, self.clone(), |etcd, request| async move {
                    // The future is large, and would be copied into each one around it.
                    Box::pin(etcd.$name(request)).await
                })
            };
        }
        let methods = vec![
            method!(RANGE, range),
            method!("/etcdserverpb.KV/Put", put),
            method!("/etcdserverpb.KV/DeleteRange", delete_range),
            method!("/etcdserverpb.KV/Txn", txn),
            method!("/v3lockpb.Lock/Lock", lock),
            method!("/v3lockpb.Lock/Unlock", unlock),
        ];
        let (etcd, count) = (self.clone(), Arc::default());
        let batch = move |service: &_| Box::new(Reads::new(&etcd, service, &count)) as _;
        FastPaths { methods, batch: Box::new(batch) }
    }
}
