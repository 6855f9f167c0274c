//! Reserves the accounts of the [`super::trader`], as an old transaction does. Reservations decide
//! only who goes first, so the checkers of transactions must find nothing.

use std::time::Duration;

use atoll_base::{Rng, Timestamp};
use atoll_cluster::RequestBody;
use atoll_cluster::reservation::{Reservation, ReservedKeys, Seniority};

use super::ClientContext;
use super::account_group::Group;
use super::agent::Caller;
use super::request_slots::{RequestSlots, SlotOutcome};
use super::retrying_call::RetryingCall;

const TIMEOUT: Duration = Duration::from_millis(200);

pub(crate) struct Reserver {
    requests: RequestSlots<()>,
    rng: Rng,
    groups: Vec<Group>,
    held: Option<(Group, Seniority)>,
}

impl Reserver {
    pub(crate) fn new(number: u32, groups: Vec<Group>, mut rng: Rng) -> Self {
        Self { requests: RequestSlots::new(number, 1, rng.fork()), rng, groups, held: None }
    }

    /// Releases the reservation, or makes a new one. Some are left to expire.
    fn next_call(&mut self, ctx: &ClientContext<'_>) -> Option<RetryingCall> {
        let (group, seniority, keys) = match self.held.take().filter(|_| self.rng.chance(19, 20)) {
            Some((group, seniority)) => (group, seniority, ReservedKeys::default()),
            None => {
                let group = *self.rng.pick(&self.groups).filter(|it| it.exists(ctx))?;
                let began = Timestamp(self.rng.below(1_000));
                let seniority = Seniority { began, number: self.rng.next_u64() };
                self.held = Some((group, seniority));
                (group, seniority, ReservedKeys::new(vec![group.range()]))
            }
        };
        let duration = Duration::from_millis(seniority.number % 1_500);
        let read_only = ReservedKeys::default();
        let mut reservation = Reservation { seniority, attempt: None, keys, read_only, duration };
        // Every third transaction is that of a user who may only read.
        if seniority.number.is_multiple_of(3) {
            reservation.set_apart(&[]);
        }
        let body = RequestBody::Reserve(Box::new(reservation));
        Some(RetryingCall::new(group.shard(ctx).shard, body, TIMEOUT))
    }
}

impl Caller for Reserver {
    type Job = ();

    fn requests(&mut self) -> &mut RequestSlots<()> {
        &mut self.requests
    }

    fn start(&mut self, ctx: &mut ClientContext<'_>) {
        if !ctx.record.is_closing {
            self.requests.set_timer(0, Duration::from_millis(self.rng.range(1, 150)), ctx);
        }
    }

    fn pending_work(&self) -> Option<String> {
        None
    }

    fn settle(&mut self, outcome: SlotOutcome<()>, ctx: &mut ClientContext<'_>) {
        match outcome {
            SlotOutcome::Open => {}
            SlotOutcome::Free(_) => match self.next_call(ctx) {
                Some(call) => self.requests.start_call(0, (), call, ctx),
                None => self.start(ctx),
            },
            SlotOutcome::Ended { .. } => self.start(ctx),
        }
    }
}
