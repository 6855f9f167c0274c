//! The protobuf schema: messages between clients and nodes ([`v1`]), between nodes ([`peer_v1`],
//! converted by [`peer`], and by [`subjects`] for publish-subscribe), and between etcd's clients
//! and nodes ([`etcd`]).
//!
//! Messages only; the services' stubs need an async runtime and live in the transport. Every
//! `bytes` field is a [`bytes::Bytes`], so decoding from a shared buffer copies no value.
//!
//! Compatibility: fields are only ever added, numbers never reused, unknown fields ignored; the
//! golden bytes in [`peer`]'s tests catch incompatible changes.

#[cfg(feature = "peer")]
pub mod peer;
pub mod subjects;
#[cfg(feature = "peer")]
pub mod vitals;

/// The client API, package `atoll.v1`, as generated from `proto/atoll/v1/atoll.proto`.
#[allow(
    missing_docs,
    clippy::all,
    clippy::pedantic,
    rustdoc::all,
    reason = "generated; documented in the schema"
)]
pub mod v1 {
    include!(concat!(env!("OUT_DIR"), "/atoll.v1.rs"));
}

/// The protocol between nodes, package `atoll.peer.v1`, as generated from
/// `proto/atoll/peer/v1/peer.proto`.
#[allow(
    missing_docs,
    clippy::all,
    clippy::pedantic,
    rustdoc::all,
    reason = "generated; documented in the schema"
)]
pub mod peer_v1 {
    include!(concat!(env!("OUT_DIR"), "/atoll.peer.v1.rs"));
}

/// etcd's client API, as generated from `proto/etcd`: etcd's packages, messages and field numbers,
/// redeclared from its API documentation.
#[allow(missing_docs, clippy::all, clippy::pedantic, rustdoc::all, reason = "generated")]
pub mod etcd {
    /// Package `mvccpb`: keys and events.
    pub mod mvccpb {
        include!(concat!(env!("OUT_DIR"), "/mvccpb.rs"));
    }
    /// Package `etcdserverpb`: everything but locks and elections.
    pub mod etcdserverpb {
        include!(concat!(env!("OUT_DIR"), "/etcdserverpb.rs"));

        impl WatchResponse {
            /// Decodes the events, which the message keeps encoded because one goes to many
            /// watchers.
            ///
            /// # Errors
            /// If an event is malformed.
            pub fn decoded_events(&self) -> Result<Vec<super::mvccpb::Event>, prost::DecodeError> {
                self.events.iter().map(|event| prost::Message::decode(event.clone())).collect()
            }
        }
    }
    /// Package `v3lockpb`: locks.
    pub mod v3lockpb {
        include!(concat!(env!("OUT_DIR"), "/v3lockpb.rs"));
    }
    /// Package `v3electionpb`: elections.
    pub mod v3electionpb {
        include!(concat!(env!("OUT_DIR"), "/v3electionpb.rs"));
    }
}

/// The schema itself, an encoded `google.protobuf.FileDescriptorSet`, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
