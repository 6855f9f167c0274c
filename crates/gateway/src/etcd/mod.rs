//! etcd's errors and messages in Atoll's terms, for the access check and for the gateway.

pub mod handled;
pub(crate) mod methods;
pub mod refusal;
pub mod translate;
