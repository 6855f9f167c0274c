//! What the server needs to know about each gRPC method.
//!
//! The access check, the record of a call, the limit on waiting calls and the shares of watches all
//! read a `Method`. A method has no cost of its own: quotas count the requests that it sends to
//! shards (`atoll_cluster::description`).

mod description;
mod table;

pub(crate) use self::description::{CheckInput, Length, Method, Need, Rule};
pub use self::table::describe;
pub(crate) use self::table::{ROOT, manages_users};

/// Whether a path belongs to Atoll's own gRPC services.
pub(crate) fn is_own_api(path: &str) -> bool {
    path.starts_with("/atoll.")
}
