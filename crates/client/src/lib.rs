//! The client library: an async handle to a cluster, with the tools of its operators.
//!
//! ```no_run
//! # async fn example() -> Result<(), atoll_client::Failure> {
//! use atoll_client::{Client, Keys};
//!
//! let client = Client::connect(["127.0.0.1:7400"]).await?;
//! let orders = client.keyspace("default");
//! orders.put("order/17", "paid").await?;
//! let order = orders.get("order/17").await?;
//! let all = orders.scan(Keys::prefix("order/")).collect().await?;
//! # let _ = (order, all);
//! # Ok(())
//! # }
//! ```
//!
//! It re-exports [`atoll_client_lite`], whose overview explains how the client works. An application
//! that needs no backups, jobs or password hashes can depend on that crate alone. The types of both
//! are the same.

#[doc(hidden)]
pub mod diagnostics;
#[doc(hidden)]
pub mod erase;
#[cfg(feature = "health")]
#[doc(hidden)]
pub mod health;
#[cfg(feature = "json")]
pub mod json;

#[doc(inline)]
pub use atoll_client_lite::*;
