//! Translates the pauses, limits and schedules of streams.

use std::time::Duration;

use atoll_base::Code;
use atoll_client::{
    ConsumerControl, ConsumerLimits, Failure, Occurrence, Schedule, SchedulePage, ScheduleStatus,
    StreamControls, Timing,
};
use atoll_transport::call::{decode_new_messages, encode_new_message};
use atoll_wire::v1 as pb;

pub(super) fn decode_limits(wire: &pb::StreamLimitRequest) -> Result<ConsumerLimits, Failure> {
    let mut limits = ConsumerLimits::default();
    limits.in_progress = wire.in_progress;
    match wire.rate {
        Some(rate) => Ok(limits.rate(rate.deliveries, Duration::from_millis(rate.period_ms))),
        None if limits.in_progress.is_some() => Ok(limits),
        None => Err(invalid("limit refused: give in_progress or rate")),
    }
}

pub(super) fn decode_schedule(wire: pb::Schedule) -> Result<Schedule, Failure> {
    let message = decode_new_messages(Vec::from_iter(wire.message)).pop().unwrap_or_default();
    let mut schedule = match (wire.every_ms, wire.cron.is_empty(), wire.time_zone.as_str()) {
        (0, false, "") => Schedule::cron(wire.cron, "UTC", message),
        (0, false, zone) => Schedule::cron(wire.cron, zone, message),
        (ms @ 1.., true, "") => Schedule::every(Duration::from_millis(ms), message),
        (1.., true, _) => return Err(invalid("schedule refused: only cron has a time_zone")),
        _ => return Err(invalid("schedule refused: give either every_ms or cron")),
    };
    if !wire.missed.is_empty() {
        schedule.missed = wire.missed.parse()?;
    }
    if !wire.overlap.is_empty() {
        schedule.overlap = wire.overlap.parse()?;
    }
    if wire.grace_ms > 0 {
        schedule.grace_ms = wire.grace_ms;
    }
    Ok(schedule)
}

fn invalid(text: &str) -> Failure {
    Failure::new(Code::InvalidArgument, text)
}

pub(super) fn encode_controls(controls: StreamControls) -> pb::StreamControlsResponse {
    pb::StreamControlsResponse {
        has_more_schedules: controls.has_more_schedules,
        schedule_count: controls.schedule_count,
        consumers: controls.consumers.into_iter().map(encode_consumer).collect(),
        schedules: controls.schedules.into_iter().map(encode_status).collect(),
    }
}

pub(super) fn encode_page(page: SchedulePage) -> pb::StreamSchedulesResponse {
    pb::StreamSchedulesResponse {
        schedules: page.schedules.into_iter().map(encode_status).collect(),
        next: page.next.unwrap_or_default(),
        total: page.total,
    }
}

fn encode_consumer(control: ConsumerControl) -> pb::ConsumerControl {
    pb::ConsumerControl {
        name: control.name,
        exists: control.exists,
        paused: control.is_paused,
        paused_until_ms: control.paused_until_ms,
        in_progress_max: control.in_progress_max,
        rate: control
            .rate
            .map(|it| pb::DeliveryRate { deliveries: it.deliveries, period_ms: it.period_ms }),
        wait_reason: control.wait_reason.map_or("", |it| it.name()).to_owned(),
    }
}

pub(super) fn encode_status(status: ScheduleStatus) -> pb::ScheduleStatus {
    let Schedule { timing, message, missed, overlap, grace_ms, .. } = status.schedule;
    let mut schedule = pb::Schedule {
        message: Some(encode_new_message(message)),
        missed: missed.name().to_owned(),
        overlap: overlap.name().to_owned(),
        grace_ms,
        ..pb::Schedule::default()
    };
    match timing {
        Timing::Every(ms) => schedule.every_ms = ms,
        Timing::Cron { expression, time_zone } => {
            (schedule.cron, schedule.time_zone) = (expression, time_zone)
        }
        _ => {}
    }
    let time = |occurrence: Occurrence| occurrence.time;
    pb::ScheduleStatus {
        name: status.name,
        schedule: Some(schedule),
        next: status.next.into_iter().map(time).collect(),
        last: status.last.map(time).unwrap_or_default(),
        published: status.published,
        paused: status.is_paused,
        skipped: status.skipped,
        problem: status.problem.unwrap_or_default(),
    }
}
