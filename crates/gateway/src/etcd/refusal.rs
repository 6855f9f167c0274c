//! etcd's errors. Its clients match both code and text.

use atoll_api::refusal::Refusal;
use atoll_base::{Code, Failure, Happened};
use atoll_transport::status::to_status;
use tonic::{Code as Grpc, Status};

macro_rules! refusals {
    ($($(#[$doc:meta])* $name:ident = $code:ident, $text:literal;)*) => {
        $(
            $(#[$doc])*
            #[doc = concat!("\n\nIts text is: ", $text)]
            pub fn $name() -> Status {
                Status::new(Grpc::$code, concat!("etcdserver: ", $text))
            }
        )*
    };
}

refusals! {
    empty_key = InvalidArgument, "key is not provided";
    key_not_found = InvalidArgument, "key not found";
    value_provided = InvalidArgument, "value is provided";
    lease_provided = InvalidArgument, "lease is provided";
    too_many_ops = InvalidArgument, "too many operations in txn request";
    duplicate_key = InvalidArgument, "duplicate key given in txn request";
    invalid_sort_option = InvalidArgument, "invalid sort option";
    compacted = OutOfRange, "mvcc: required revision has been compacted";
    future_revision = OutOfRange, "mvcc: required revision is a future revision";
    no_space = ResourceExhausted, "mvcc: database space exceeded";
    lease_not_found = NotFound, "requested lease not found";
    lease_exists = FailedPrecondition, "lease already exists";
    lease_ttl_too_large = OutOfRange, "too large lease TTL";
    request_too_large = InvalidArgument, "request is too large";
    too_many_requests = ResourceExhausted, "too many requests";
    member_not_found = NotFound, "member not found";
    peer_urls_exist = FailedPrecondition, "Peer URLs already exists";
    not_learner = FailedPrecondition, "can only promote a learner member";
    not_leader = FailedPrecondition, "not leader";
    bad_transferee = FailedPrecondition, "bad leader transferee";
    no_user = InvalidArgument, "user name is empty";
    no_certificate = InvalidArgument,
        "a client certificate is required, unless users or tls_allow_anonymous are enabled";
    permission_denied = PermissionDenied, "permission denied";
    permission_not_given = InvalidArgument, "permission not given";
    no_leader = Unavailable, "no leader";
    stopped = Unavailable, "server stopped";
    timed_out = Unavailable, "request timed out";
    leader_failed = Unavailable, "request timed out, possibly due to previous leader failure";
    corrupt = DataLoss, "corrupt cluster";
}

/// Translates a failure to etcd's error. The original is attached as metadata.
pub fn refused(failure: &Failure) -> Status {
    let known = match failure.code {
        // The write may have been applied; etcd has one error for that.
        Code::Indeterminate | Code::SessionExpired | Code::ReplyForgotten => leader_failed(),
        // Only a retry was refused, and etcd's other errors mean that nothing happened.
        code if code != Code::Internal && failure.happened != Happened::No => timed_out(),
        _ if let Some(known) = Refusal::of(failure).and_then(translate) => known,
        Code::Unauthenticated => no_user(),
        Code::PermissionDenied => permission_denied(),
        Code::Compacted => compacted(),
        Code::FutureRevision => future_revision(),
        Code::AlreadyExists => lease_exists(),
        Code::TooLarge => request_too_large(),
        Code::DiskFull => no_space(),
        Code::Overloaded => too_many_requests(),
        Code::NotLeader | Code::NoLeader | Code::StaleEpoch | Code::Unreachable => no_leader(),
        Code::ShuttingDown => stopped(),
        Code::Damaged => corrupt(),
        Code::DeadlineExceeded | Code::Conflict => timed_out(),
        Code::InvalidArgument
        | Code::NotFound
        | Code::PreconditionFailed
        | Code::Unsupported
        | Code::Internal => {
            let status = to_status(failure);
            let text = format!("etcdserver: {}", status.message());
            return Status::with_metadata(status.code(), text, status.metadata().clone());
        }
    };
    let metadata = to_status(failure).metadata().clone();
    Status::with_metadata(known.code(), known.message(), metadata)
}

/// The error of a node that has not served the store since it started. etcd accepts no calls until
/// it has a leader, and its clients permanently end watches on "no leader" but retry a timeout.
pub fn while_starting(failure: &Failure) -> Status {
    match failure.code {
        Code::NotLeader | Code::NoLeader | Code::StaleEpoch | Code::Unreachable => timed_out(),
        _ => refused(failure),
    }
}

/// tonic refuses an oversized message with `OutOfRange`, etcd with `ResourceExhausted`. It
/// reports one that is malformed or nested too deeply as `Internal`.
pub(crate) fn decode_error(status: &Status) -> Option<Status> {
    match status.message() {
        text if text.contains("message length too large") => Some(Status::resource_exhausted(text)),
        text if text.starts_with("failed to decode Protobuf") => {
            Some(Status::invalid_argument(text))
        }
        _ => None,
    }
}

/// Returns etcd's error for a refusal that etcd has too.
fn translate(refusal: Refusal<'_>) -> Option<Status> {
    let code = match refusal {
        Refusal::KeyNotFound => return Some(key_not_found()),
        Refusal::LeaseNotFound { .. } => return Some(lease_not_found()),
        Refusal::DuplicateKey => return Some(duplicate_key()),
        Refusal::CertificateRequired => return Some(no_certificate()),
        // etcd has no such limit, and "too many requests" would advise a retry.
        Refusal::LeaseShare { .. } | Refusal::RangeTooLarge { .. } => {
            return Some(Status::resource_exhausted(format!("etcdserver: {refusal}")));
        }
        Refusal::UserExists { .. }
        | Refusal::UserNotFound { .. }
        | Refusal::RoleExists { .. }
        | Refusal::RoleNotFound { .. }
        | Refusal::RoleNotGranted { .. }
        | Refusal::PermissionNotGranted { .. }
        | Refusal::NoRootUser
        | Refusal::NoRootRole
        | Refusal::AuthNotEnabled => Grpc::FailedPrecondition,
        Refusal::UserNameEmpty
        | Refusal::RoleNameEmpty
        | Refusal::RootRequired
        | Refusal::ReservedKeyspace { .. }
        | Refusal::EmptyPermission
        | Refusal::InvalidImport { .. }
        | Refusal::LoginFailed => Grpc::InvalidArgument,
        Refusal::InvalidToken { .. } => Grpc::Unauthenticated,
        _ => return None,
    };
    Some(Status::new(code, format!("etcdserver: {}", refusal.heading())))
}

/// The error for a response of the wrong type.
pub fn unexpected(asked: &str) -> Status {
    Status::internal(format!("etcdserver: unexpected response to {asked}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_after_an_attempt_without_a_response_is_a_timeout() {
        use Code::{Damaged, DiskFull, NoLeader, NotFound, Overloaded, PermissionDenied};
        for code in [Damaged, DiskFull, NoLeader, NotFound, Overloaded, PermissionDenied] {
            let failure = Failure::new(code, "refused");
            assert_ne!(refused(&failure).message(), timed_out().message());
            let uncertain = failure.with_happened(Happened::Maybe);
            assert_eq!(refused(&uncertain).message(), timed_out().message());
        }
    }
}
