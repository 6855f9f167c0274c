//! Batches published messages. One request per stream is in flight, and messages that arrive
//! meanwhile form the next one, which preserves their order.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

use atoll_base::{Code, Failure};
use atoll_state_machine::stream::{DELAY_MS_MAX, MESSAGES_PER_PUBLISH_MAX, PUBLISH_BYTES_MAX};
use atoll_state_machine::{Appended, NewMessage};
use bytes::Bytes;
use tokio::sync::oneshot;

use super::Stream;

type Waiting = (NewMessage, oneshot::Sender<Result<Appended, Failure>>);
/// Keyspace and stream.
type Name = (std::sync::Arc<str>, Bytes);

/// Queues of messages to publish. A stream has an entry exactly while a task drains its queue.
#[derive(Default)]
pub(crate) struct Publishers {
    queues: Mutex<BTreeMap<Name, VecDeque<Waiting>>>,
}

impl Publishers {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Name, VecDeque<Waiting>>> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a message and waits for the result of its batch.
    pub(super) async fn publish(
        &self,
        stream: &Stream,
        message: NewMessage,
    ) -> Result<Appended, Failure> {
        let bytes = message.cost();
        if bytes > PUBLISH_BYTES_MAX {
            // Reject it here, or the shard would reject the whole batch.
            let text = format!("message has {bytes} bytes, limit is {PUBLISH_BYTES_MAX}");
            return Err(Failure::new(Code::TooLarge, text));
        }
        message.check_key()?;
        if message.delay_ms > DELAY_MS_MAX {
            let delay = message.delay_ms;
            let text = format!("message has a delay of {delay} ms, limit is {DELAY_MS_MAX}");
            return Err(Failure::new(Code::InvalidArgument, text));
        }
        let (sender, appended) = oneshot::channel();
        let name = (stream.keyspace.name.clone(), stream.name.clone());
        let is_idle = {
            let mut queues = self.lock();
            let is_idle = !queues.contains_key(&name);
            queues.entry(name.clone()).or_default().push_back((message, sender));
            is_idle
        };
        if is_idle {
            tokio::spawn(publish_queue(stream.clone(), name));
        }
        let deadline = stream.keyspace.deadline();
        let late = || {
            let text = "deadline passed while the message waited to be published";
            Failure::new(Code::DeadlineExceeded, text)
        };
        let appended = tokio::time::timeout_at(deadline, appended).await.map_err(|_| late())?;
        appended.unwrap_or_else(|_| Err(Failure::new(Code::ShuttingDown, "the client was closed")))
    }

    /// Takes the next batch. Removes the queue if it is empty.
    fn take(&self, name: &Name) -> Vec<Waiting> {
        let mut queues = self.lock();
        let Some(queue) = queues.get_mut(name) else { return Vec::new() };
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some((message, _)) = queue.front()
            && (batch.len() as u64) < MESSAGES_PER_PUBLISH_MAX
        {
            bytes += message.cost();
            if bytes > PUBLISH_BYTES_MAX {
                break;
            }
            batch.extend(queue.pop_front());
        }
        if batch.is_empty() {
            queues.remove(name);
        }
        batch
    }
}

async fn publish_queue(stream: Stream, name: Name) {
    let client = stream.keyspace.client.clone();
    loop {
        let batch = client.publishers().take(&name);
        if batch.is_empty() {
            return;
        }
        let (messages, senders): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        match stream.publish_all(messages).await {
            Ok(all) => {
                for (sender, appended) in senders.into_iter().zip(all) {
                    // The caller may have been cancelled.
                    let _ = sender.send(Ok(appended));
                }
            }
            Err(failure) => {
                for sender in senders {
                    let _ = sender.send(Err(failure.clone()));
                }
            }
        }
    }
}
