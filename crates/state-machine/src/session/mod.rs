//! Exactly-once semantics: replies stored for client retries (RIFL; Raft thesis 6.3).
//!
//! A client numbers its requests, and each acknowledges the replies received so far. The shard
//! stores the unacknowledged replies in its replicated state. So a retry gets the original reply
//! through any node, leader or connection, even after a restart or on a new replica.
//!
//! ```text
//!   client c, first unacknowledged 5          record of c: last used, floor 5, replies {5, 7, 8}
//!   sequence 4 -> session expired   7 -> the stored reply   6, 9 -> applied, reply stored
//! ```
//!
//! - **SESSION-1** A sequence at or above the floor is applied at most once: its reply is kept
//!   until the floor passes it.
//! - **SESSION-2** The floor never decreases. It rises with `first_unacknowledged`, and past the
//!   oldest reply when a client has too many.
//! - **SESSION-3** A client whose session was dropped is recorded as *forgotten*. Its requests are
//!   refused, since they may be retries of applied ones, and it must use a new client id. These
//!   records are bounded, oldest evicted first: a retry after that many further sessions were dropped
//!   (16,384 by default) would be applied again.
//! - **SESSION-4** Eviction is a function of the log: by log time of last use, then by client id.
//! - **SESSION-5** A request gets no reply that was stored with another checksum. It is refused,
//!   and the stored reply stays.
//! - **SESSION-6** From cluster format 6 on, only an idle session is dropped. One that does not fit
//!   into memory moves to the `archive`, and a shard whose archive is full refuses new clients.
//!   A user has a share of the archive, and its sessions cost other users no stored reply.
//! - **SESSION-7** Each user has its own session for a client id, and changes no other. Commands
//!   without a user have one too. A repeat may have gained or lost its user, so it is looked up in both.
//! - **SESSION-8** A ticket that names its user concerns only that user's transaction, and only that user
//!   or `root` aborts it. Any other ticket belongs to the only user who has written with its client id,
//!   unless users can choose that id. Its abort holds for the transaction of every user with its id and key.
//!
//! A batch writes one record per active client, not one per command.

mod admission;
mod archive;
mod bucket;
mod client;
mod replies;
mod table;

pub use archive::ARCHIVE_SWEEP_INTERVAL;
pub(crate) use bucket::BUCKET_CLIENTS_MAX;
pub(crate) use table::{Admission, SessionTable};
