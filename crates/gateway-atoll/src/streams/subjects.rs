//! The calls that give a stream subjects. Their permissions depend on the newest catalog.

use atoll_base::{Code, Failure};
use atoll_client::{Stream, StreamOptions};
use atoll_cluster::Catalog;
use atoll_cluster::subjects::Pattern;
use atoll_gateway::access::Login;

const CREATE: &str = "/atoll.v1.Streams/Create";
const SET_SUBJECTS: &str = "/atoll.v1.Streams/SetSubjects";

/// Creates a stream with subjects. A caller that may not have the subjects creates nothing.
pub(super) async fn create(
    login: &Login,
    stream: &Stream,
    options: StreamOptions,
    subjects: &[String],
) -> Result<(), Failure> {
    let patterns = check(login, CREATE, stream, subjects).await?;
    stream.create(options).await?;
    store(login, CREATE, stream, &patterns).await
}

pub(super) async fn replace(
    login: &Login,
    stream: &Stream,
    subjects: &[String],
) -> Result<(), Failure> {
    let patterns = check(login, SET_SUBJECTS, stream, subjects).await?;
    store(login, SET_SUBJECTS, stream, &patterns).await
}

async fn check(
    login: &Login,
    call: &str,
    stream: &Stream,
    subjects: &[String],
) -> Result<Vec<Pattern>, Failure> {
    let patterns: Result<Vec<_>, _> = subjects.iter().map(|it| Pattern::new(it)).collect();
    let patterns = patterns.map_err(|it| Failure::new(Code::InvalidArgument, it.to_string()))?;
    let catalog = stream.keyspace().client().newest_catalog().await?;
    login.check_stream_subjects(call, stream, &patterns, &catalog)?;
    Ok(patterns)
}

async fn store(
    login: &Login,
    call: &str,
    stream: &Stream,
    patterns: &[Pattern],
) -> Result<(), Failure> {
    let subjects: Vec<String> = patterns.iter().map(Pattern::to_string).collect();
    // Only `root` may have one subject feed several streams.
    if !subjects.is_empty() && !login.is_restricted()? {
        return stream.set_subjects(&subjects).await;
    }
    // The check is repeated, because concurrent calls of one user share its limit.
    let allows = |catalog: &Catalog| login.check_stream_subjects(call, stream, patterns, catalog);
    stream.claim_subjects(&subjects, true, allows).await
}
