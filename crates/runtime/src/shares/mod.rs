//! What the clients of a node share. Each resource is a [`Budget`], which has the one rule.
//!
//! | module | resource |
//! |---|---|
//! | `items` | watches, waiting calls, live views, and JetStream's consumers and pull requests |
//! | `requests` | the memory for requests |
//! | `responses` | the memory for responses that their clients have not read yet |
//!
//! The subscriptions and buffers of subjects and the queues of logins have budgets of their own.

mod items;
mod requests;
mod responses;
#[cfg(test)]
mod tests;

pub use atoll_transport::budget::{Budget, Held, Holder};

pub use self::items::{
    DISPATCHERS_MAX, GATEWAY_CALLS_MAX, ItemBudgets, PULLS_MAX, Resource, VIEWS_MAX,
};
pub use self::requests::{Pool, RequestBudget, Reservation};
pub use self::responses::{CallerMemory, Recipient, ResponseMemory};
