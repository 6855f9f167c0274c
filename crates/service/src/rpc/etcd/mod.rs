//! etcd's errors and messages in Atoll's terms, for the access check and for the gateway.

pub(crate) mod handled;
pub(crate) mod json;
pub(crate) mod methods;
pub(crate) mod refusal;
pub(crate) mod translate;
