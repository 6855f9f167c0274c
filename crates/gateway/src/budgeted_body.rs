//! Counts calls and their messages against the node's budget, before the messages are read.
//!
//! A gRPC message that does not fit ends its call. Waiting would bound nothing: each connection
//! buffers a whole HTTP/2 window whether its calls read or not.

use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, ready};

use atoll_base::Failure;
use atoll_runtime::shares::{Holder, Pool, RequestBudget, Reservation};
use atoll_transport::status::to_status;
use bytes::Bytes;
use hyper::body::{Body, Frame};
use tokio::time::{Sleep, sleep};
use tonic::Status;
use tonic::codegen::StdError;

use super::frames::PREFIX;
use super::keyspace_name::{KeyspaceName, START_BYTES};

/// Holds the reservation for a call's first message. It is dropped when the response begins.
pub(super) type CallReservation = Arc<OnceLock<Reservation>>;

/// The node's budget, as one caller uses it.
#[derive(Clone)]
pub(super) struct CallerBudget {
    pub(super) node: Arc<RequestBudget>,
    pub(super) holder: Holder,
}

impl CallerBudget {
    /// Reserves bytes whose keyspace is not known.
    pub(super) fn reserve(&self, pool: Pool, bytes: usize) -> Result<Reservation, Failure> {
        self.node.reserve(pool, bytes, self.holder, || None)
    }
}

/// The body of a gRPC request.
pub(super) struct BudgetedBody<B> {
    body: B,
    budget: CallerBudget,
    call: Weak<OnceLock<Reservation>>,
    /// What the call itself needs of the budget. It counts together with the first message.
    call_bytes: usize,
    keyspace: Option<KeyspaceName>,
    /// The reservation for the first message and the start of that, until its keyspace is known.
    unassigned: Option<(Reservation, Vec<u8>)>,
    /// What the current message needs of the budget.
    message_bytes: usize,
    /// For the message of a stream that is arriving.
    arriving: Option<Reservation>,
    prefix: [u8; PREFIX],
    prefix_read: usize,
    /// Bytes of the current message that have yet to arrive.
    missing: usize,
    /// Set when the current message first has to be waited for.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl<B> BudgetedBody<B> {
    pub(super) fn new(
        body: B,
        budget: CallerBudget,
        call: &CallReservation,
        keyspace: Option<KeyspaceName>,
    ) -> Self {
        let call = Arc::downgrade(call);
        Self {
            body,
            budget,
            call,
            call_bytes: 0,
            keyspace,
            unassigned: None,
            message_bytes: 0,
            arriving: None,
            prefix: [0; PREFIX],
            prefix_read: 0,
            missing: 0,
            deadline: None,
        }
    }

    /// Also counts what the call itself needs.
    pub(super) fn with_call_bytes(self, call_bytes: usize) -> Self {
        Self { call_bytes, ..self }
    }

    fn on_data(&mut self, mut data: &[u8]) -> Result<(), Failure> {
        loop {
            let arrived = self.missing.min(data.len());
            self.missing -= arrived;
            self.assign(&data[..arrived])?;
            self.arriving.take_if(|_| self.missing == 0);
            let Some((byte, rest)) = data[arrived..].split_first() else { return Ok(()) };
            (self.prefix[self.prefix_read], data) = (*byte, rest);
            self.prefix_read = (self.prefix_read + 1) % PREFIX;
            if self.prefix_read > 0 {
                continue;
            }
            self.deadline = None;
            let [_, length @ ..] = self.prefix;
            self.missing = u32::from_be_bytes(length) as usize;
            self.message_bytes = self.budget.node.bytes_of_message(self.missing);
            if self.call.strong_count() > 0 {
                self.message_bytes += self.call_bytes;
                self.unassigned =
                    Some((self.budget.reserve(Pool::Calls, self.message_bytes)?, Vec::new()));
            } else if self.missing > data.len() {
                self.arriving = Some(self.budget.reserve(Pool::Streams, self.message_bytes)?);
            }
        }
    }

    /// Passes the first reservation to the call, once enough has `arrived` to know its keyspace.
    fn assign(&mut self, arrived: &[u8]) -> Result<(), Failure> {
        let Some((mut reservation, mut start)) = self.unassigned.take() else { return Ok(()) };
        if reservation.has_holder() {
            start.extend(arrived.iter().take(START_BYTES - start.len()));
            if start.len() < START_BYTES && self.missing > 0 {
                self.unassigned = Some((reservation, start));
                return Ok(());
            }
            if let Some(name) = self.keyspace.take().and_then(|it| it.read(&start)) {
                drop(reservation);
                let CallerBudget { node, holder } = &self.budget;
                let keyspace = || Some(Holder::keyspace(&name));
                reservation = node.reserve(Pool::Calls, self.message_bytes, *holder, keyspace)?;
            }
        }
        match std::mem::take(&mut self.call).upgrade() {
            Some(call) => drop(call.set(reservation)),
            None => self.arriving = Some(reservation),
        }
        Ok(())
    }
}

impl<B: Body<Data = Bytes, Error: Into<StdError>> + Unpin> Body for BudgetedBody<B> {
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        let next = Pin::new(&mut self.body).poll_frame(cx);
        if next.is_pending() && self.missing > 0 {
            let limit = RequestBudget::ARRIVAL_TIMEOUT;
            ready!(self.deadline.get_or_insert_with(|| Box::pin(sleep(limit))).as_mut().poll(cx));
            let text = format!("a message was still incomplete after {limit:?}");
            return Poll::Ready(Some(Err(Status::deadline_exceeded(text).into())));
        }
        let lacks_message = self.missing == 0 && self.call.strong_count() > 0;
        if next.is_pending() && lacks_message && self.arriving.is_none() && self.call_bytes > 0 {
            // Otherwise a call that sends only its headers would cost nothing.
            let reserved = self.budget.reserve(Pool::Calls, self.call_bytes);
            self.arriving = Some(reserved.map_err(|failure| to_status(&failure))?);
        }
        let frame = ready!(next).transpose().map_err(Into::into)?;
        if let Some(data) = frame.as_ref().and_then(Frame::data_ref) {
            self.on_data(data).map_err(|failure| to_status(&failure))?;
        }
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: usize = 20_000;

    #[test]
    fn messages_are_counted_however_they_are_cut() {
        let message = [&[0][..], &(BYTES as u32).to_be_bytes(), &[7; BYTES]].concat();
        let stream = [&message[..], &[0; PREFIX], &message[..BYTES]].concat();
        for chunk in [1, 3, 16 << 10, stream.len()] {
            let node = Arc::new(RequestBudget::new(16 * BYTES, 1 << 20, Default::default()));
            let budget = CallerBudget { node, holder: Holder::Rest };
            let room = |pool| {
                Vec::from_iter(std::iter::from_fn(|| budget.reserve(pool, BYTES).ok())).len()
            };
            let all = room(Pool::Calls);
            let taken = || [Pool::Calls, Pool::Streams, Pool::Sessions].map(|it| all - room(it));
            let call = CallReservation::default();
            let mut body = BudgetedBody::new((), budget.clone(), &call, None);
            stream.chunks(chunk).for_each(|data| body.on_data(data).unwrap());
            assert_eq!(taken(), [1, 1, 0]);
            body.on_data(&message[BYTES..]).unwrap();
            assert_eq!(taken(), [1, 0, 0]);
            drop(call);
            assert_eq!(taken(), [0, 0, 0]);
        }
    }
}
