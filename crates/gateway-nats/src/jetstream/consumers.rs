//! The calls that create, describe and delete consumers.

use std::hash::{BuildHasher as _, RandomState};

use atoll_api::refusal::Refusal;
use atoll_base::{Code, Failure, Timestamp};
use atoll_client::Stream;
use atoll_client::pull::{PullInfo, PullOptions, Start};
use atoll_cluster::auth::SubjectUse;
use atoll_cluster::subjects::Pattern;
use atoll_runtime::driver::Clock;
use atoll_runtime::jetstream_code::JsCode;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::json;

use super::call::{ApiCall, name_of, subjects_of};
use super::consumer::{Consumer, ConsumerState};
use super::consumer_config::{AckPolicy, ConsumerConfig, DeliverPolicy};
use super::error::{ApiError, ApiResult, first_broken};
use super::inbox::Inbox;
use super::json::{Unknown, format_time};
use super::pause;
use super::stream_access::is_name;
use super::stream_config::{Retention, StreamConfig};
use super::streams::{LIST_MAX, ListRequest, NAMES_MAX, page};

/// How often a step is tried that needs an unchanged consumer. Each delivery changes it.
const TRIES_MAX: usize = 200;
/// How often a consumer's state and its pending messages are read to get both of one version.
const READS_MAX: usize = 5;
/// After so many scans, `num_pending` is an upper bound.
const PENDING_SCANS_MAX: u64 = 50;

#[derive(Deserialize, Default)]
#[serde(default)]
struct CreateRequest {
    stream_name: String,
    config: ConsumerConfig,
    action: CreateAction,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Deserialize, Clone, Copy, PartialEq, Default)]
#[serde(rename_all = "lowercase")]
enum CreateAction {
    #[default]
    #[serde(rename = "")]
    Either,
    Create,
    Update,
}

/// What the subject of a create call says after the stream's name. Absent parts are empty.
pub(super) struct CreateSubject<'a> {
    pub(super) consumer: &'a str,
    pub(super) filter: &'a str,
    pub(super) is_durable: bool,
}

/// Creates or updates a consumer. Call [`start_pushing`] after the response is sent.
pub(super) async fn create(
    call: &ApiCall<'_>,
    stream: Stream,
    subject: CreateSubject<'_>,
) -> ApiResult<(Consumer, ConsumerConfig, serde_json::Value)> {
    let CreateRequest { stream_name, mut config, action, mut unknown } = call.request()?;
    let is_pedantic = unknown.take_pedantic();
    unknown.refuse().map_err(ApiError::bad_request)?;
    if stream_name != name_of(&stream) {
        return Err(ApiError::other_stream());
    }
    let described = stream.describe().await?;
    let of_stream = StreamConfig::of(name_of(&stream), &described)?.config;
    let retention = of_stream.retention;
    set_name(&mut config, &subject)?;
    let paused_until = pause::parse_end(config.pause_until.take().as_deref())?;
    if is_pedantic {
        config.check_unadjusted(&of_stream.consumer_limits)?;
    }
    config.normalize(call.replicas(&stream), &of_stream.consumer_limits)?;
    if config.is_push() {
        check_deliver_subject(call, &stream, &config.deliver_subject).await?;
    }
    if retention == Retention::WorkQueue {
        check_work_queue(&stream, &config, None).await?;
    }
    let consumer = Consumer::new(stream, &config.name);
    // A create never changes the pause of a consumer that exists, whichever API has made it.
    let paused_until = match paused_until {
        Some(end) if pause::is_absent(&consumer).await? => Some(end),
        _ => None,
    };
    let info =
        store(call, &consumer, (&config, action, paused_until), (retention, described.next)).await;
    if info.is_err() && paused_until.is_some() && pause::is_absent(&consumer).await == Ok(true) {
        // Otherwise a later consumer of this name would be paused.
        let _ = pause::set(&consumer, None).await;
    }
    Ok((consumer, config, info?))
}

/// Stores a consumer of a stream with this retention and next sequence, and describes it.
async fn store(
    call: &ApiCall<'_>,
    consumer: &Consumer,
    (config, action, paused_until): (&ConsumerConfig, CreateAction, Option<Timestamp>),
    (retention, next): (Retention, u64),
) -> ApiResult {
    let mut refusal = None;
    for _ in 0..TRIES_MAX {
        let old = consumer.find().await?;
        let (created, replaces) = match &old {
            None if action == CreateAction::Update => {
                return Err(ApiError::new(JsCode::ConsumerDoesNotExist, "consumer does not exist"));
            }
            None => {
                check_start(config, retention, next)?;
                if paused_until.is_some() {
                    // It comes first, so that nothing is delivered in between.
                    pause::set(consumer, paused_until).await?;
                }
                (call.node.ctx.health.time().0, None)
            }
            Some(old) => {
                check_update(call, consumer, config, action, &old.config)?;
                (old.created, Some(old.info.version))
            }
        };
        let options = config.options(created);
        let put = match old.is_some_and(|old| old.info.options == options) {
            true => Ok(()),
            false => consumer.put(options, config.start()?, replaces).await,
        };
        match put {
            Ok(()) => {
                // Before format 6, the shard accepts a consumer that conflicts with one that was
                // created since the first check. The later one goes.
                let loaded = consumer.load().await?;
                let version = Some(loaded.info.version);
                if retention == Retention::WorkQueue
                    && replaces.is_none()
                    && let Err(error) = check_work_queue(&consumer.stream, config, version).await
                {
                    if error.code == 400 {
                        consumer.stream.delete_consumer(consumer.name.clone()).await?;
                    }
                    return Err(error);
                }
                return describe_with_pause(call, consumer, loaded).await;
            }
            Err(failure) if failure.code == Code::PreconditionFailed => {
                if retention == Retention::WorkQueue {
                    check_work_queue(&consumer.stream, config, None).await?;
                }
                if refusal.replace(failure) == refusal {
                    break;
                }
            }
            Err(failure) if let Some(Refusal::TooManyConsumers { .. }) = Refusal::of(&failure) => {
                return Err(ApiError::new(
                    JsCode::TooManyConsumers,
                    "maximum consumers limit reached",
                ));
            }
            Err(failure) => return Err(failure.into()),
        }
    }
    // It delivers without pause, or has workers of Atoll's own API.
    Err(ApiError::new(
        JsCode::ConsumerCreateFailed,
        refusal.map(|it| it.message).unwrap_or_default(),
    ))
}

/// Takes the name from the subject or the configuration, or makes one up.
fn set_name(config: &mut ConsumerConfig, subject: &CreateSubject<'_>) -> ApiResult<()> {
    let given = [subject.consumer, &config.durable_name, &config.name];
    let random = format!("{:016X}", RandomState::new().hash_one(Clock::wall().0));
    let name = given.into_iter().find(|it| !it.is_empty()).unwrap_or(&random);
    let differs = given.iter().any(|it| !it.is_empty() && *it != name);
    first_broken(&[
        (
            subject.is_durable && config.durable_name.is_empty(),
            JsCode::DurableNotSet,
            "consumer expected to be durable but a durable name was not set",
        ),
        (
            differs,
            JsCode::DurableMismatch,
            "consumer name in subject does not match durable name in request",
        ),
        (
            !is_name(name),
            JsCode::InvalidConsumerName,
            "consumer name can not contain '.', '*', '>' or whitespace",
        ),
        (
            name.contains(['/', '\\']),
            JsCode::ConsumerNameHasPath,
            "Consumer name can not contain path separators",
        ),
        (
            !subject.filter.is_empty() && subject.filter != config.filter_subject,
            JsCode::FilterMismatch,
            "Consumer create request did not match filtered subject from create subject",
        ),
    ])?;
    config.name = name.to_owned();
    Ok(())
}

/// Refuses a start beyond the end of an interest stream, which would keep the messages before it.
fn check_start(config: &ConsumerConfig, retention: Retention, next: u64) -> ApiResult<()> {
    let start = config.opt_start_seq;
    let text = format!("opt_start_seq is {start}, but at most {next} on this interest stream");
    first_broken(&[(retention == Retention::Interest && start > next, JsCode::BadRequest, &text)])
}

async fn check_deliver_subject(
    call: &ApiCall<'_>,
    stream: &Stream,
    subject: &str,
) -> ApiResult<()> {
    let protection = call.node.ctx.subjects.protected().borrow().of(subject);
    if let Some(protection) = protection {
        call.login.check_publish(SubjectUse::Publish(&protection))?;
    }
    let catalog = call.catalog().await?;
    let patterns = subjects_of(&catalog, stream);
    let is_cycle = patterns.iter().any(|it| it.matches(subject));
    first_broken(&[
        // Subscriptions are looked up only while some stream has subjects.
        (patterns.is_empty(), JsCode::BadRequest, "a push consumer needs a stream with subjects"),
        (is_cycle, JsCode::DeliverCycle, "consumer deliver subject forms a cycle"),
    ])
}

/// Checks that no message of a work queue goes to two consumers.
async fn check_work_queue(
    stream: &Stream,
    config: &ConsumerConfig,
    version: Option<u64>,
) -> ApiResult<()> {
    let mut others = stream.pull_consumers(Bytes::new(), u64::MAX).await?;
    others.retain(|it| it.name != config.name && version.is_none_or(|own| it.version < own));
    let own: Vec<_> = config.filters().filter_map(|it| Pattern::new(it).ok()).collect();
    let overlaps = |filter: &Bytes| {
        let other = Pattern::new(&String::from_utf8_lossy(filter));
        other.is_ok_and(|other| own.iter().any(|it| it.intersection(&other).is_some()))
    };
    let shares =
        |it: &PullInfo| it.options.filters.is_empty() || it.options.filters.iter().any(overlaps);
    let pulls_without_acks = !config.is_push() && config.ack_policy == AckPolicy::None;
    first_broken(&[
        (
            pulls_without_acks,
            JsCode::PullNeedsAck,
            "consumer in pull mode requires explicit ack policy on workqueue stream",
        ),
        (
            config.ack_policy != AckPolicy::Explicit,
            JsCode::WorkQueueAck,
            "workqueue stream requires explicit ack",
        ),
        (
            config.deliver_policy != DeliverPolicy::All,
            JsCode::WorkQueueDeliverAll,
            "consumer must be deliver all on workqueue stream",
        ),
        (
            own.is_empty() && !others.is_empty(),
            JsCode::WorkQueueUnfiltered,
            "multiple non-filtered consumers not allowed on workqueue stream",
        ),
        (
            others.iter().any(shares),
            JsCode::WorkQueueNotUnique,
            "filtered consumer not unique on workqueue stream",
        ),
    ])
}

fn check_update(
    call: &ApiCall<'_>,
    consumer: &Consumer,
    config: &ConsumerConfig,
    action: CreateAction,
    old: &ConsumerConfig,
) -> ApiResult<()> {
    if action == CreateAction::Create && config != old {
        return Err(ApiError::new(JsCode::ConsumerExists, "consumer already exists"));
    }
    config.check_update(old)?;
    let is_moved = config.deliver_subject != old.deliver_subject && is_bound(call, consumer, old);
    first_broken(&[(is_moved, JsCode::ConsumerNameInUse, "consumer name already in use")])
}

fn is_bound(call: &ApiCall<'_>, consumer: &Consumer, config: &ConsumerConfig) -> bool {
    !Inbox::bound_to(&call.node.ctx.subjects, &consumer.stream, config).is_empty()
}

/// Starts a push consumer's deliveries to the subscriptions that exist, on any node.
pub(super) fn start_pushing(call: &ApiCall<'_>, consumer: &Consumer, config: &ConsumerConfig) {
    let subjects = &call.node.ctx.subjects;
    if is_bound(call, consumer, config) && !call.node.bind(consumer, Some(&call.login.requester()))
    {
        subjects.lookups.add(&config.deliver_subject);
    }
    subjects.announce(&config.deliver_subject);
}

/// Makes an ordered consumer expire after `idle_ms`. Clients leave one behind for each listing of
/// keys.
pub(super) async fn expire_soon(consumer: &Consumer, idle_ms: u64) -> Result<(), Failure> {
    for _ in 0..TRIES_MAX {
        let ConsumerState { info, config, .. } = consumer.load().await?;
        if !config.is_ordered() || info.options.idle_ms <= idle_ms {
            break;
        }
        let options = PullOptions { idle_ms, ..info.options };
        match consumer.put(options, Start::New, Some(info.version)).await {
            Err(failure) if failure.code == Code::PreconditionFailed => {}
            put => return put,
        }
    }
    Ok(())
}

pub(super) async fn info(call: &ApiCall<'_>, consumer: Consumer) -> ApiResult {
    describe_with_pause(call, &consumer, consumer.load().await?).await
}

pub(super) async fn delete(consumer: Consumer) -> ApiResult {
    // A consumer with workers of Atoll's own API is not JetStream's to delete.
    consumer.load().await?;
    consumer.stream.delete_consumer(consumer.name).await?;
    Ok(json!({ "success": true }))
}

pub(super) async fn names(call: &ApiCall<'_>, stream: Stream) -> ApiResult {
    let request = ListRequest::of(call)?;
    let all = stream.pull_consumers(Bytes::new(), u64::MAX).await?;
    let (all, mut response) = page(all, request.offset, NAMES_MAX);
    response["consumers"] = all.iter().map(|it| String::from_utf8_lossy(&it.name)).collect();
    Ok(response)
}

pub(super) async fn list(call: &ApiCall<'_>, stream: Stream) -> ApiResult {
    let request = ListRequest::of(call)?;
    let all = stream.pull_consumers(Bytes::new(), u64::MAX).await?;
    let (all, mut response) = page(all, request.offset, LIST_MAX);
    let (mut described, controls) = (Vec::new(), stream.controls().await?.consumers);
    for info in all {
        let consumer = Consumer { stream: stream.clone(), name: info.name.clone() };
        match describe(call, &consumer, ConsumerState::new(info)?).await {
            Err(error) if error.code == ApiError::NOT_FOUND => {}
            info => {
                let mut info = info?;
                pause::describe(
                    call,
                    controls.iter().find(|it| it.name == consumer.name),
                    &mut info,
                );
                described.push(info);
            }
        }
    }
    response["consumers"] = described.into();
    Ok(response)
}

async fn describe_with_pause(
    call: &ApiCall<'_>,
    consumer: &Consumer,
    state: ConsumerState,
) -> ApiResult {
    let controls = consumer.stream.controls_named(Some(&consumer.name));
    let (info, controls) = tokio::join!(describe(call, consumer, state), controls);
    let mut info = info?;
    pause::describe(call, controls?.consumers.first(), &mut info);
    Ok(info)
}

/// Counts the pending messages. Clients add them to the delivered ones, so it also returns the state
/// from whose cursor it has counted.
async fn count_pending(
    consumer: &Consumer,
    mut state: ConsumerState,
) -> Result<(ConsumerState, u64), Failure> {
    let start = state.later_start();
    if let Some(count) = consumer.count_by_subject(state.info.cursor.max(start)).await? {
        return Ok((state, count));
    }
    let mut scanned = consumer.scan(start, 0).await?;
    for _ in 0..READS_MAX {
        if scanned.seen.version == state.info.version {
            break;
        }
        (state, scanned) = tokio::try_join!(consumer.load(), consumer.scan(start, 0))?;
    }
    Ok((state, consumer.count_after(&scanned, PENDING_SCANS_MAX).await?))
}

pub(super) async fn describe(
    call: &ApiCall<'_>,
    consumer: &Consumer,
    state: ConsumerState,
) -> ApiResult {
    let start = state.later_start();
    let ((state, pending), activity) =
        tokio::try_join!(count_pending(consumer, state), consumer.activity())?;
    let ConsumerState { info, config, created } = state;
    let delivered = (info.sequence, info.cursor.max(start).saturating_sub(1));
    let position = |(sequence, offset)| json!({ "consumer_seq": sequence, "stream_seq": offset });
    let (stream, name) = consumer.names();
    let waiting = call.node.count_waiting(consumer).await;
    let mut response = json!({
        "stream_name": stream,
        "name": name,
        "created": format_time(Some(Timestamp(created))),
        "config": config,
        "cluster": call.cluster_of(&consumer.stream),
        "delivered": position(delivered),
        "ack_floor": position(if info.floor.0 == 0 && info.unacked == 0 { (0, 0) } else { info.floor }),
        "num_ack_pending": info.unacked,
        "num_redelivered": info.redelivered,
        "num_waiting": waiting,
        "num_pending": pending,
        "ts": format_time(Some(Clock::wall())),
    });
    for (name, time) in [("delivered", activity.delivered_at), ("ack_floor", activity.acked_at)] {
        if time.is_some() {
            response[name]["last_active"] = format_time(time).into();
        }
    }
    if is_bound(call, consumer, &config) {
        response["push_bound"] = true.into();
    }
    Ok(response)
}
