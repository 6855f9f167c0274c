//! The dispatchers of one node, and what they share.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use atoll_client::observer::{Observer, observed};
use atoll_cluster::catalog::StreamName;
use atoll_gateway::access::Access;
use atoll_gateway::deadline::stopped;
use atoll_runtime::diagnostics::Requester;
use atoll_runtime::driver::NodeContext;
use atoll_runtime::mutex::lock;
use atoll_runtime::shares::{DISPATCHERS_MAX, PULLS_MAX, Resource};
use atoll_runtime::spawn::{OnPanic, Scope, spawn};
use atoll_transport::memory::scaled;
use bytes::Bytes;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

use super::super::open_pulls::OpenPull;
use super::advisories::Advisories;
use super::consumer::Consumer;
use super::dispatcher::{Dispatcher, Input};
use super::receiver::PullPermit;
use super::stream_access::StreamAccess;

/// Consumers that one node checks for used-up deliveries.
const REPORTING_MAX: usize = DISPATCHERS_MAX;
/// Bytes of the messages that are read and not yet delivered.
const PAGE_BYTES_MAX: usize = 64 << 20;
const INPUTS_MAX: usize = 1024;
/// A new dispatcher may panic on the same message, so only a client's request starts it sooner.
const PAUSE_AFTER_PANIC: std::time::Duration = std::time::Duration::from_secs(5);

/// The JetStream state of one node.
pub(crate) struct Dispatchers {
    pub(super) ctx: Arc<NodeContext>,
    pub(super) cluster_name: String,
    pub(super) streams: StreamAccess,
    pub(super) advisories: Advisories,
    waiting: Arc<Semaphore>,
    pub(super) page_bytes: Arc<Semaphore>,
    /// By stream and consumer. Senders are cloned only under this lock.
    running: Mutex<HashMap<(StreamName, Bytes), mpsc::Sender<Input>>>,
    /// The tasks that report used-up deliveries. They are woken only under this lock.
    reporting: Mutex<HashMap<(StreamName, Bytes), mpsc::Sender<()>>>,
    stop: watch::Receiver<bool>,
}

impl Dispatchers {
    pub(crate) fn new(
        access: &Access,
        cluster_name: &str,
        stop: watch::Receiver<bool>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: access.ctx.clone(),
            cluster_name: cluster_name.to_owned(),
            streams: StreamAccess::new(access),
            advisories: Advisories { subjects: access.ctx.subjects.clone() },
            waiting: Arc::new(Semaphore::new(PULLS_MAX)),
            page_bytes: Arc::new(Semaphore::new(scaled(PAGE_BYTES_MAX))),
            running: Mutex::default(),
            reporting: Mutex::default(),
            stop,
        })
    }

    /// Counts a pull request; `None` if the node or the user has too many.
    pub(super) fn admit_pull(&self, user: &Requester, open: &Arc<OpenPull>) -> Option<PullPermit> {
        let share = user.take_share(Resource::Pulls, 1).ok()?;
        let place = self.waiting.clone().try_acquire_owned().ok()?;
        Some(PullPermit { open: open.clone(), stop: self.stop.clone(), _counted: (place, share) })
    }

    /// Returns the queue of a consumer's dispatcher, which is started if needed; `None` if the node
    /// or the user has too many. A dispatcher and its waiting call count for the user who starts it.
    pub(super) fn start(
        self: &Arc<Self>,
        consumer: &Consumer,
        user: Option<&Arc<Requester>>,
    ) -> Option<mpsc::Sender<Input>> {
        let mut running = lock(&self.running);
        if let Some(sender) = running.get(&key(consumer)).filter(|it| !it.is_closed()) {
            return Some(sender.clone());
        }
        if running.len() >= DISPATCHERS_MAX {
            return None;
        }
        let share = user.map(|it| it.take_share(Resource::Dispatchers, 1)).transpose().ok()?;
        let share = share.flatten();
        let observer = user.filter(|_| share.is_some()).map(|it| it.clone() as Arc<dyn Observer>);
        let (sender, inputs) = mpsc::channel(INPUTS_MAX);
        running.insert(key(consumer), sender.clone());
        let dispatcher = Dispatcher::new(self.clone(), consumer.clone(), inputs);
        let (stop, subjects) = (self.stop.clone(), self.ctx.subjects.clone());
        spawn(Scope::Isolated, async move {
            let _share = share;
            // After a panic, the next pull or the lookup of push consumers starts a new dispatcher.
            let _guard = OnPanic(|| {
                let subjects = subjects.clone();
                spawn(Scope::Isolated, async move {
                    tokio::time::sleep(PAUSE_AFTER_PANIC).await;
                    subjects.lookups.add_all();
                });
            });
            tokio::select! {
                () = observed(observer, dispatcher.run()) => {}
                () = stopped(stop) => {}
            }
        });
        Some(sender)
    }

    /// Checks soon whether a consumer has used-up deliveries to report, and goes on while a message
    /// is in its last delivery.
    pub(super) fn check_used_up(self: &Arc<Self>, consumer: &Consumer) {
        let mut reporting = lock(&self.reporting);
        if let Some(wake) = reporting.get(&key(consumer)).filter(|it| !it.is_closed()) {
            let _ = wake.try_send(());
            return;
        }
        if reporting.len() >= REPORTING_MAX {
            return;
        }
        let (wake, mut wakes) = mpsc::channel(1);
        reporting.insert(key(consumer), wake);
        let (node, consumer) = (self.clone(), consumer.clone());
        let report = async move {
            loop {
                node.advisories.report_used_up(&consumer, &mut wakes).await;
                let mut reporting = lock(&node.reporting);
                if wakes.is_empty() {
                    reporting.remove(&key(&consumer));
                    return;
                }
            }
        };
        let stop = self.stop.clone();
        spawn(Scope::Isolated, async move {
            tokio::select! {
                () = report => {}
                () = stopped(stop) => {}
            }
        });
    }

    /// Has a push consumer deliver to this node's subscriptions. Returns false if it must be tried
    /// again.
    pub(super) fn bind(
        self: &Arc<Self>,
        consumer: &Consumer,
        user: Option<&Arc<Requester>>,
    ) -> bool {
        self.start(consumer, user).is_some_and(|it| it.try_send(Input::Bind).is_ok())
    }

    /// Passes an input to a consumer's dispatcher, if it has one.
    pub(super) async fn notify(&self, consumer: &(StreamName, Bytes), input: Input) {
        let sender = lock(&self.running).get(consumer).cloned();
        if let Some(sender) = sender {
            let _ = sender.send(input).await;
        }
    }

    /// Returns a consumer's pull requests on this node, once the messages that are claimed by now
    /// are delivered (JETSTREAM-4).
    pub(super) async fn count_waiting(&self, consumer: &Consumer) -> usize {
        let (sender, count) = oneshot::channel();
        self.notify(&key(consumer), Input::Count(sender)).await;
        count.await.unwrap_or(0)
    }

    /// Unregisters a dispatcher, unless an input is on its way. Returns whether it did.
    pub(super) fn remove(&self, consumer: &Consumer, inputs: &mpsc::Receiver<Input>) -> bool {
        let mut running = lock(&self.running);
        inputs.sender_strong_count() == 1
            && inputs.is_empty()
            && running.remove(&key(consumer)).is_some()
    }
}

fn key(consumer: &Consumer) -> (StreamName, Bytes) {
    (consumer.stream.full_name(), consumer.name.clone())
}
