//! Atoll's own gRPC services.

pub(crate) mod admin;
pub(crate) mod balance;
pub(crate) mod coordination;
pub(crate) mod expiry;
pub(crate) mod jobs;
pub(crate) mod kv;
pub(crate) mod old_clients;
pub(crate) mod session;
pub(crate) mod streams;
pub(crate) mod subjects;
