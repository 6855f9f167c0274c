//! Publish-subscribe: delivers messages to the current subscribers.
//!
//! All clones of a client share one connection, opened on first use. If it breaks, the client
//! connects to another node and resubscribes, and each subscription reports possible message loss.

mod connection;
mod mailbox;
pub(crate) mod message;

use std::future::IntoFuture;
use std::sync::Arc;
use std::time::Duration;

use atoll_base::{Code, Failure};
use atoll_client_connection::link::BoxFuture;
use atoll_cluster::subjects::{Headers, MESSAGE_BYTES_MAX, Pattern, check_subject};
use atoll_wire::v1 as pb;
use atoll_wire::v1::subjects_request as request;
use bytes::Bytes;
use tokio::time::Instant;

pub(crate) use self::connection::SubjectConnection;

use self::mailbox::Mailbox;
use crate::client::Client;
use message::{Received, SubjectMessage};

/// Receive buffer size per subscription.
const MAILBOX_BYTES_MAX: usize = 16 << 20;

impl Client {
    /// Publishes a message to the current subscribers. Await the builder to send it.
    ///
    /// The message is sent at most once. [`Client::flush`] waits until it has left the node.
    ///
    /// # Errors
    /// `InvalidArgument` for an invalid subject or header, `TooLarge` above 1 MiB, and the
    /// connection error if no node is reachable in time.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
    /// client.publish("orders.eu.created", "17").header("Trace", "a1").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn publish(&self, subject: impl Into<String>, payload: impl Into<Bytes>) -> PublishBuilder {
        let message = SubjectMessage {
            subject: subject.into(),
            reply: String::new(),
            headers: Vec::new(),
            payload: payload.into(),
        };
        PublishBuilder { client: self.clone(), message }
    }

    /// Publishes a message and waits for the first response. Await it, or add headers first.
    ///
    /// # Errors
    /// As [`Client::publish`]; `NotFound` when there is no subscription to the subject;
    /// `DeadlineExceeded` without a response in time.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
    /// let now = client.request("time.now", "").await?;
    /// println!("{:?}", now.payload);
    /// # Ok(())
    /// # }
    /// ```
    pub fn request(&self, subject: impl Into<String>, payload: impl Into<Bytes>) -> RequestBuilder {
        let timeout = self.inner().options.timeout;
        RequestBuilder { publish: self.publish(subject, payload), timeout }
    }

    /// Subscribes to the subjects that match a pattern: `*` matches one token, `>` at the end one
    /// or more.
    ///
    /// # Examples
    /// ```no_run
    /// # use atoll_client_lite::{Client, Failure, Received};
    /// # async fn example(client: Client) -> Result<(), Failure> {
    /// let mut orders = client.subscribe("orders.*.created").queue("billing").start().await?;
    /// loop {
    ///     match orders.next().await? {
    ///         Received::Message(message) => println!("{}", message.subject),
    ///         Received::Lost(count) => println!("lost: {count:?}"),
    ///     }
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn subscribe(&self, pattern: impl Into<String>) -> SubscribeBuilder {
        SubscribeBuilder { client: self.clone(), pattern: pattern.into(), queue: String::new() }
    }

    /// Waits until the node has forwarded all messages published by this client, and up to one
    /// second until its subscriptions are active on all nodes. Cancel safe: yes.
    ///
    /// # Errors
    /// The connection error if no node is reachable in time; `Indeterminate` if a connection broke
    /// during the call, or with messages that no flush had confirmed;
    /// `PermissionDenied` if a message since the last flush was dropped for a missing permission.
    pub async fn flush(&self) -> Result<(), Failure> {
        self.subjects().flush_messages(self.default_deadline()).await?;
        self.subjects().take_denial().map_or(Ok(()), Err)
    }
}

/// A message to be published.
#[must_use = "nothing is published before this is awaited"]
pub struct PublishBuilder {
    client: Client,
    message: SubjectMessage,
}

impl PublishBuilder {
    /// Adds a header.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.message.headers.push((name.into(), value.into()));
        self
    }

    /// Sets the reply subject.
    pub fn reply(mut self, subject: impl Into<String>) -> Self {
        self.message.reply = subject.into();
        self
    }

    fn check(self) -> Result<(Client, request::Publish), Failure> {
        let Self { client, message: SubjectMessage { subject, reply, headers, payload } } = self;
        let invalid =
            |error: &dyn std::error::Error| Failure::new(Code::InvalidArgument, error.to_string());
        check_subject(&subject).map_err(|e| invalid(&e))?;
        if !reply.is_empty() {
            check_subject(&reply).map_err(|e| invalid(&e))?;
        }
        let headers = Headers::new(headers).map_err(|e| invalid(&e))?;
        let bytes = headers.encode().len() + payload.len();
        if bytes > MESSAGE_BYTES_MAX {
            let text = format!("message has {bytes} bytes, limit {MESSAGE_BYTES_MAX}");
            return Err(Failure::new(Code::TooLarge, text));
        }
        let header = |(name, value): (&str, &str)| pb::SubjectHeader {
            name: name.into(),
            value: value.into(),
        };
        let headers = headers.iter().map(header).collect();
        Ok((client, request::Publish { subject, reply, headers, payload }))
    }
}

impl IntoFuture for PublishBuilder {
    type Output = Result<(), Failure>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let (client, request) = self.check()?;
            client.subjects().publish(request, client.default_deadline()).await
        })
    }
}

/// A request to be made.
#[must_use = "nothing is requested before this is awaited"]
pub struct RequestBuilder {
    publish: PublishBuilder,
    timeout: Duration,
}

impl RequestBuilder {
    /// Adds a header.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.publish = self.publish.header(name, value);
        self
    }

    /// Sets how long to wait for a response.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }
}

impl IntoFuture for RequestBuilder {
    type Output = Result<SubjectMessage, Failure>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let deadline = Instant::now() + self.timeout;
            let (client, request) = self.publish.check()?;
            client.subjects().request(request, deadline).await
        })
    }
}

/// Describes a subscription.
pub struct SubscribeBuilder {
    client: Client,
    pattern: String,
    queue: String,
}

impl SubscribeBuilder {
    /// Joins a queue group. Each message is delivered to one of its members in the cluster.
    #[must_use]
    pub fn queue(mut self, name: impl Into<String>) -> Self {
        self.queue = name.into();
        self
    }

    /// Subscribes. On return, the subscription is active on all reachable nodes.
    ///
    /// # Errors
    /// `InvalidArgument` for an invalid pattern, `PermissionDenied` for protected subjects,
    /// `Overloaded` at the limit of subscriptions, and the connection error if no node is reachable.
    pub async fn start(self) -> Result<Subscription, Failure> {
        let Self { client, pattern, queue } = self;
        Pattern::new(&pattern)
            .map_err(|error| Failure::new(Code::InvalidArgument, error.to_string()))?;
        let mailbox = Arc::new(Mailbox::new(MAILBOX_BYTES_MAX));
        let number = client.subjects().add(pattern, queue, mailbox.clone());
        // From here on, dropping it ends the subscription.
        let subscription = Subscription { client, number, mailbox };
        let deadline = subscription.client.default_deadline();
        subscription.client.subjects().subscribe(number, deadline).await?;
        let is_denial = |it: &Failure| matches!(it.code, Code::PermissionDenied | Code::Overloaded);
        let denial = subscription.mailbox.failure().filter(is_denial);
        denial.map_or(Ok(subscription), Err)
    }
}

/// An active subscription. Dropping it unsubscribes.
pub struct Subscription {
    client: Client,
    number: u64,
    mailbox: Arc<Mailbox>,
}

impl Subscription {
    /// Returns the next message or loss notification. Cancel safe: yes.
    ///
    /// # Errors
    /// When the cluster rejects the subscription permanently.
    pub async fn next(&mut self) -> Result<Received, Failure> {
        crate::rpc::yielding::yield_if_due().await;
        self.mailbox.next().await
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.client.subjects().remove(self.number);
    }
}
