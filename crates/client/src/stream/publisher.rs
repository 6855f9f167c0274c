//! Batches published messages. One request per stream is in flight, and messages that arrive
//! meanwhile form the next one, which preserves their order.

use atoll_api::stream_op::{DELAY_MS_MAX, PUBLISH_BYTES_MAX};
use atoll_api::{Appended, NewMessage};
use atoll_base::{Code, Failure};
use tokio::sync::oneshot;

use super::Stream;
use super::queues::Name;

/// Queues a message and waits for the result of its batch.
pub(super) async fn publish(stream: &Stream, message: NewMessage) -> Result<Appended, Failure> {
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
    if stream.keyspace.client.publishers().push(&name, (message, sender)) {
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

async fn publish_queue(stream: Stream, name: Name) {
    let client = stream.keyspace.client.clone();
    loop {
        let batch = client.publishers().take(&name);
        if batch.is_empty() {
            return;
        }
        let (messages, senders): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        let result = stream.publish_all(messages).await;
        for (at, sender) in senders.into_iter().enumerate() {
            // The caller may have been cancelled.
            let _ = sender.send(result.as_ref().map(|all| all[at]).map_err(Clone::clone));
        }
    }
}
