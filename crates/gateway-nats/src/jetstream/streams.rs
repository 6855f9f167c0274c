//! The calls that create, describe and delete streams.

use std::time::Duration;

use atoll_base::{Code, Failure, Timestamp};
use atoll_client::Stream;
use atoll_client::pull::{Described, Select, TAKEN_MAX};
use atoll_cluster::Catalog;
use atoll_cluster::subjects::Pattern;
use atoll_runtime::driver::Clock;
use atoll_runtime::jetstream_code::JsCode;
use bytes::Bytes;
use futures_util::future::try_join_all;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use super::call::{ApiCall, name_of, subjects_of};
use super::consumer::{ConsumerState, scan};
use super::error::{ApiError, ApiResult, first_broken};
use super::json::{Stored, Unknown, format_time};
use super::stream_access::is_name;
use super::stream_config::{Retention, StreamConfig};

/// Entries of a page of names, and of a page of descriptions.
pub(super) const NAMES_MAX: usize = 1024;
pub(super) const LIST_MAX: usize = 256;
/// Subjects, and deleted sequences, in a stream's info.
const DETAILS_MAX: usize = 100_000;
const SUBJECT_BYTES_MAX: usize = 4 << 20;
/// Streams that one call reads at once.
const READ_AT_ONCE: usize = 64;
/// Clients ask for the account's info before they create a bucket. So with more streams than a list
/// has, a connection sums them up at most so often.
const TOTALS_INTERVAL: Duration = Duration::from_secs(10);

/// The sums over the streams that a caller may read.
#[derive(Clone, Copy)]
pub(super) struct AccountTotals {
    consumers: u64,
    bytes: u64,
    at: Instant,
}

/// The request for a page of streams or consumers.
#[derive(Deserialize, Default)]
#[serde(default)]
pub(super) struct ListRequest {
    pub(super) offset: usize,
    /// Only streams that take such subjects.
    subject: String,
    #[serde(flatten)]
    unknown: Unknown,
}

impl ListRequest {
    pub(super) fn of(call: &ApiCall<'_>) -> ApiResult<Self> {
        let mut request: Self = call.request()?;
        request.unknown.refuse().map_err(ApiError::bad_request)?;
        Ok(request)
    }
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct InfoRequest {
    subjects_filter: String,
    offset: usize,
    deleted_details: bool,
    #[serde(flatten)]
    unknown: Unknown,
}

/// `known` has the sums of the connection's last call.
pub(super) async fn account_info(
    call: &ApiCall<'_>,
    readable: Vec<Stream>,
    known: &mut Option<AccountTotals>,
) -> ApiResult {
    let totals = match known.filter(|it| it.at.elapsed() < TOTALS_INTERVAL) {
        Some(totals) if readable.len() > LIST_MAX => totals,
        _ => *known.insert(sum_up(&readable).await?),
    };
    let level = crate::version::API_LEVEL;
    let keyspace = call.login.jetstream_keyspace()?;
    let quota = |it: &Catalog| it.balance().quota(it.keyspace(&keyspace)?.record.id).bytes;
    let max_storage = call.node.ctx.catalog.with(quota).map_or(json!(-1), |bytes| json!(bytes));
    Ok(json!({
        "memory": 0, "storage": totals.bytes, "streams": readable.len(),
        "consumers": totals.consumers,
        "limits": {
            "max_memory": -1, "max_storage": max_storage, "max_streams": -1, "max_consumers": -1,
            "max_ack_pending": -1, "memory_max_stream_bytes": -1, "storage_max_stream_bytes": -1,
            "max_bytes_required": false,
        },
        "api": { "level": level, "total": 0, "errors": 0 },
    }))
}

async fn sum_up(streams: &[Stream]) -> Result<AccountTotals, Failure> {
    let (mut consumers, mut bytes) = (0, 0);
    for some in streams.chunks(READ_AT_ONCE) {
        for described in try_join_all(some.iter().map(find)).await?.into_iter().flatten() {
            consumers += described.consumers;
            bytes += described.bytes;
        }
    }
    Ok(AccountTotals { consumers, bytes, at: Instant::now() })
}

/// Creates a stream and then gives it its subjects. A repeated call completes an interrupted one.
pub(super) async fn create(call: &ApiCall<'_>, stream: Stream) -> ApiResult {
    let name = name_of(&stream);
    let mut config: StreamConfig = call.request()?;
    let patterns = config.normalize(name, call.replicas(&stream))?;
    if !is_name(name) {
        return Err(ApiError::invalid_stream("stream name is not valid"));
    }
    if config.sealed {
        return Err(ApiError::invalid_stream("stream configuration for create can not be sealed"));
    }
    let catalog = call.catalog().await?;
    check_api_overlap(&catalog, &stream, &patterns)?;
    let mut is_new = false;
    if find(&stream).await?.is_none() {
        check_claim(call, &stream, &patterns, &catalog).map_err(not_claimed)?;
        match stream.pull_command(config.create(call.node.ctx.health.time().0)).await {
            Err(failure) if failure.code == Code::AlreadyExists => {}
            created => is_new = created.map(|_| true).map_err(not_configured)?,
        }
    }
    let described = stream.describe().await?;
    let mut found = StreamConfig::of(name, &described)?.config;
    found.subjects = subjects_of(&catalog, &stream).iter().map(Pattern::to_string).collect();
    let lacks_subjects = found.subjects.is_empty() && described.extras.is_some();
    if lacks_subjects {
        found.subjects.clone_from(&config.subjects);
    }
    if found != config {
        return Err(name_in_use());
    }
    if lacks_subjects {
        let allows = |it: &Catalog| call.check_subjects(&stream, &patterns, it);
        let claimed = stream.claim_subjects(&config.subjects, false, allows).await;
        if let Err(error) = claimed.map_err(not_claimed) {
            let is_refused = error.code != 503 && is_new;
            if is_refused && subjects_of(&call.catalog().await?, &stream).is_empty() {
                stream.delete().await?;
            }
            return Err(error);
        }
    }
    let mut info = describe(call, &stream, &described, &patterns)?;
    info["did_create"] = true.into();
    Ok(info)
}

pub(super) async fn update(call: &ApiCall<'_>, stream: Stream) -> ApiResult {
    let name = name_of(&stream);
    let mut config: StreamConfig = call.request()?;
    let patterns = config.normalize(name, call.replicas(&stream))?;
    let described = stream.describe().await?;
    let Some(extras) = &described.extras else {
        let text = "the stream was not created through JetStream's API: use `atoll stream update`";
        return Err(ApiError::invalid_stream(text));
    };
    let old = StreamConfig::of(name, &described)?;
    config.check_update(&old.config, extras)?;
    check_consumers(&stream, &config, &old.config, described.next).await?;
    let catalog = call.catalog().await?;
    let changes_subjects = subjects_of(&catalog, &stream) != patterns;
    if changes_subjects {
        check_api_overlap(&catalog, &stream, &patterns)?;
        check_claim(call, &stream, &patterns, &catalog).map_err(not_claimed)?;
    }
    stream.pull_command(config.update(old.created)).await.map_err(not_configured)?;
    if changes_subjects {
        let allows = |it: &Catalog| call.check_subjects(&stream, &patterns, it);
        stream.claim_subjects(&config.subjects, true, allows).await.map_err(not_claimed)?;
    }
    describe(call, &stream, &stream.describe().await?, &patterns)
}

/// Checks that a stream's consumers fit its new configuration. `next` is its next offset.
async fn check_consumers(
    stream: &Stream,
    new: &StreamConfig,
    old: &StreamConfig,
    next: u64,
) -> ApiResult<()> {
    let has_new_limits = new.consumer_limits != old.consumer_limits;
    let gains_interest = new.retention == Retention::Interest && old.retention != new.retention;
    if !has_new_limits && !gains_interest {
        return Ok(());
    }
    let (mut above, mut ahead) = (Vec::new(), Vec::new());
    for info in stream.pull_consumers(Bytes::new(), u64::MAX).await? {
        let ConsumerState { config, .. } = ConsumerState::new(info)?;
        if has_new_limits && config.check_limits(&new.consumer_limits).is_err() {
            above.push(config.name);
        } else if gains_interest && config.opt_start_seq > next {
            // The stream would keep the messages before that start.
            ahead.push(config.name);
        }
    }
    let violates = format!("change to limits violates consumers: {}", above.join(", "));
    let begins_later = format!(
        "consumers of an interest stream can not begin after its end: {}",
        ahead.join(", ")
    );
    first_broken(&[
        (!above.is_empty(), JsCode::StreamUpdateFailed, &violates),
        (!ahead.is_empty(), JsCode::InvalidStream, &begins_later),
    ])
}

fn not_configured(failure: Failure) -> ApiError {
    match failure.code {
        Code::InvalidArgument | Code::TooLarge | Code::Unsupported | Code::PreconditionFailed => {
            ApiError::invalid_stream(failure.message)
        }
        _ => failure.into(),
    }
}

fn name_in_use() -> ApiError {
    ApiError::new(
        JsCode::StreamNameInUse,
        "stream name already in use with a different configuration",
    )
}

/// Refuses new subjects before the call has changed the stream.
fn check_claim(
    call: &ApiCall<'_>,
    stream: &Stream,
    patterns: &[Pattern],
    catalog: &Catalog,
) -> Result<(), Failure> {
    call.check_subjects(stream, patterns, catalog)?;
    let all = catalog.stream_subjects();
    all.check_unclaimed(&stream.full_name(), patterns, catalog.revision()).map(drop)
}

/// Refuses a new pattern that matches calls of the API. One such as `>` would also store all
/// requests to services, and respond before them.
fn check_api_overlap(catalog: &Catalog, stream: &Stream, patterns: &[Pattern]) -> ApiResult<()> {
    let overlaps = |it: &&Pattern| {
        let (first, rest) = it.as_str().split_once('.').unwrap_or((it.as_str(), ""));
        let is_api = first == ">" || matches!(first, "$JS" | "*") && !rest.is_empty();
        is_api && !it.as_str().starts_with("$JS.EVENT.")
    };
    match patterns.iter().filter(overlaps).find(|it| !subjects_of(catalog, stream).contains(it)) {
        Some(it) => Err(ApiError::invalid_stream(format!(
            "subjects overlap with jetstream api: {it} matches subjects of $JS.>, of which a \
             stream may take only $JS.EVENT.>; begin the subject with a name of your own"
        ))),
        None => Ok(()),
    }
}

fn not_claimed(failure: Failure) -> ApiError {
    match failure.code {
        Code::AlreadyExists => {
            ApiError::new(JsCode::SubjectsOverlap, "subjects overlap with an existing stream")
        }
        Code::PreconditionFailed => name_in_use(),
        _ => not_configured(failure),
    }
}

pub(super) async fn delete(call: &ApiCall<'_>, stream: Stream) -> ApiResult {
    call.check_subjects(&stream, &[], &call.catalog().await?)?;
    stream.delete().await?;
    Ok(json!({ "success": true }))
}

pub(super) async fn info(call: &ApiCall<'_>, stream: Stream) -> ApiResult {
    let mut request: InfoRequest = call.request()?;
    request.unknown.refuse().map_err(ApiError::bad_request)?;
    let described = stream.describe().await?;
    let mut info =
        describe(call, &stream, &described, subjects_of(&call.catalog().await?, &stream))?;
    let (mut total, mut limit) = (0, 0);
    if !request.subjects_filter.is_empty() {
        let counts;
        (counts, total) = count_subjects(&stream, &request).await?;
        // Clients ask for the next page if the total is above the limit.
        limit = if total == 0 || request.offset.saturating_add(counts.len()) < total {
            counts.len()
        } else {
            DETAILS_MAX
        };
        if !counts.is_empty() {
            info["state"]["subjects"] = counts.into();
        }
    }
    if request.deleted_details && info["state"].get("num_deleted").is_some() {
        info["state"]["deleted"] = deleted(&stream, &described).await?.into();
    }
    (info["total"], info["limit"]) = (total.into(), limit.into());
    info["offset"] = request.offset.min(total).into();
    Ok(info)
}

/// Returns a page of subjects with their numbers of messages, and how many subjects match.
async fn count_subjects(
    stream: &Stream,
    request: &InfoRequest,
) -> ApiResult<(Map<String, Value>, usize)> {
    let (mut counts, mut total, mut bytes) = (Map::new(), 0, 0);
    let mut next = Some(Bytes::new());
    while let Some(after) = next {
        let page;
        (page, next) = stream.subject_counts(request.subjects_filter.clone().into(), after).await?;
        for (subject, count) in page {
            if total >= request.offset && counts.len() < DETAILS_MAX && bytes < SUBJECT_BYTES_MAX {
                bytes += subject.len();
                counts.insert(String::from_utf8_lossy(&subject).into_owned(), count.into());
            }
            total += 1;
        }
    }
    Ok((counts, total))
}

/// Returns the first offsets that are missing after the stream's first message.
async fn deleted(stream: &Stream, described: &Described) -> ApiResult<Vec<u64>> {
    let (mut deleted, mut from) = (Vec::new(), described.first);
    while from < described.next && deleted.len() < DETAILS_MAX {
        let page = scan(stream, Select::Filters(Vec::new()), from, TAKEN_MAX as u64).await?;
        let end = page.resume.clamp(from + 1, described.next);
        let is_missing =
            |offset: &u64| page.fresh.binary_search_by_key(offset, |it| it.offset).is_err();
        deleted.extend((from..end).filter(is_missing).take(DETAILS_MAX - deleted.len()));
        from = end;
    }
    Ok(deleted)
}

pub(super) async fn names(call: &ApiCall<'_>, readable: Vec<Stream>) -> ApiResult {
    let catalog = call.catalog().await?;
    let (streams, mut response) = select(call, readable, &catalog, NAMES_MAX)?;
    let names: Vec<&str> = streams.iter().map(name_of).collect();
    response["streams"] = if names.is_empty() { Value::Null } else { names.into() };
    Ok(response)
}

pub(super) async fn list(call: &ApiCall<'_>, readable: Vec<Stream>) -> ApiResult {
    let catalog = call.catalog().await?;
    let (streams, mut response) = select(call, readable, &catalog, LIST_MAX)?;
    let mut all = Vec::new();
    for some in streams.chunks(READ_AT_ONCE) {
        for (stream, described) in some.iter().zip(try_join_all(some.iter().map(find)).await?) {
            let Some(described) = described else { continue };
            all.push(describe(call, stream, &described, subjects_of(&catalog, stream))?);
        }
    }
    response["streams"] = all.into();
    Ok(response)
}

/// Returns the requested page of streams, and the response's fields about it.
fn select(
    call: &ApiCall<'_>,
    mut streams: Vec<Stream>,
    catalog: &Catalog,
    limit: usize,
) -> ApiResult<(Vec<Stream>, Value)> {
    let request = ListRequest::of(call)?;
    if !request.subject.is_empty() {
        let wanted = Pattern::new(&request.subject).ok();
        let is_wanted =
            |it: &Pattern| wanted.as_ref().and_then(|all| all.intersection(it)).is_some();
        streams.retain(|stream| subjects_of(catalog, stream).iter().any(is_wanted));
    }
    Ok(page(streams, request.offset, limit))
}

/// Returns a page of a list, and the response's fields about it.
pub(super) fn page<T>(all: Vec<T>, offset: usize, limit: usize) -> (Vec<T>, Value) {
    let fields = json!({ "total": all.len(), "offset": offset.min(all.len()), "limit": limit });
    (all.into_iter().skip(offset).take(limit).collect(), fields)
}

async fn find(stream: &Stream) -> Result<Option<Described>, Failure> {
    match stream.describe().await {
        Err(failure) if failure.code == Code::NotFound => Ok(None),
        described => described.map(Some),
    }
}

/// Returns the configuration and the state.
pub(super) fn describe(
    call: &ApiCall<'_>,
    handle: &Stream,
    stream: &Described,
    subjects: &[Pattern],
) -> ApiResult {
    let Stored { created, mut config } = StreamConfig::of(name_of(handle), stream)?;
    config.subjects = subjects.iter().map(Pattern::to_string).collect();
    let last = stream.next.saturating_sub(1);
    let mut info = json!({
        "config": config,
        "cluster": call.cluster_of(handle),
        "created": format_time(Some(Timestamp(created))),
        "ts": format_time(Some(Clock::wall())),
        "state": {
            "messages": stream.messages,
            "bytes": stream.bytes,
            "first_seq": if last == 0 && config.first_seq != 1 { 0 } else { stream.first },
            "first_ts": format_time(stream.oldest),
            "last_seq": last,
            "last_ts": format_time(stream.newest),
            "consumer_count": stream.consumers,
        },
    });
    // Clients expect these fields.
    info["config"]["sealed"] = config.sealed.into();
    info["config"]["allow_msg_ttl"] = config.allow_msg_ttl.into();
    info["config"]["mirror_direct"] = false.into();
    info["config"]["compression"] = json!(config.compression);
    info["config"]["consumer_limits"] = json!(config.consumer_limits);
    let deleted = stream.next.saturating_sub(stream.first).saturating_sub(stream.messages);
    for (name, count) in [("num_subjects", stream.subjects), ("num_deleted", deleted)] {
        if count > 0 {
            info["state"][name] = count.into();
        }
    }
    Ok(info)
}
