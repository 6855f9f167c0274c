//! The version of nats-server that a node announces. Clients choose their calls by it or by the
//! level of the API, so both come from here.

/// The version in `INFO`.
pub(crate) const ANNOUNCED: &str = "2.11.0";

/// The level of JetStream's API. Clients ask for level 1 before they create a bucket with markers.
pub(crate) const API_LEVEL: u8 = 1;
