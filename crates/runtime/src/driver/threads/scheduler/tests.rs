//! The scheduler with a lane that only reports its turns.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use atoll_cluster::CallerId;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use super::*;
use crate::spawn::{Scope, spawn};

const LONG: Duration = Duration::from_secs(60);

type Action = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct Controls {
    /// Runs within the next inline turn.
    when_inline: Mutex<Option<Action>>,
    /// When the lane wants a turn without input.
    timer: Mutex<Option<Instant>>,
    awaits_log: AtomicBool,
}

struct FakeLane {
    controls: Arc<Controls>,
    numbers: Vec<u64>,
    /// The numbers of each turn's inputs; 0 stands for the timer.
    turns: mpsc::Sender<(Vec<u64>, Place)>,
}

impl Turns for FakeLane {
    fn deadline(&self) -> Option<Instant> {
        *lock(&self.controls.timer)
    }

    fn is_paused(&self) -> bool {
        false
    }

    fn run(&mut self, inputs: &mut Vec<Input>, taken: Taken) {
        self.numbers.extend(inputs.drain(..).map(|input| match input {
            Input::CallerGone(CallerId(number)) => number,
            _ => unreachable!("the tests send no other input"),
        }));
        if taken == Taken::TimedOut && lock(&self.controls.timer).take().is_some() {
            self.numbers.push(0);
        }
        if std::thread::current().name() != Some("lane") {
            let action = lock(&self.controls.when_inline).take();
            action.into_iter().for_each(|action| action());
        }
    }

    fn send_output(&mut self, place: Place) {
        if !self.numbers.is_empty() {
            self.turns.try_send((std::mem::take(&mut self.numbers), place)).unwrap();
        }
    }

    fn awaits_log(&self) -> bool {
        self.controls.awaits_log.load(SeqCst)
    }
}

struct Running {
    scheduler: Arc<Scheduler>,
    controls: Arc<Controls>,
    turns: mpsc::Receiver<(Vec<u64>, Place)>,
}

fn input(number: u64) -> Input {
    Input::CallerGone(CallerId(number))
}

impl Running {
    async fn turn(&mut self, weight: usize) -> Place {
        self.scheduler.submit(input(1), weight, Urgency::Normal).unwrap();
        self.turns.recv().await.unwrap().1
    }

    async fn until_inline(&mut self) {
        while self.turn(1).await != Place::NetworkThread {}
    }
}

/// Runs `test` with one network thread and with two.
fn with_lane<F: Future<Output = ()> + Send + 'static>(test: impl Fn(Running) -> F) {
    for threads in [1, 2] {
        let main = async {
            let (scheduler, controls) = (Scheduler::new(usize::MAX), Arc::<Controls>::default());
            // No test has more than three inputs whose turns it has not read.
            let (sender, turns) = mpsc::channel(16);
            let lane = FakeLane { controls: controls.clone(), numbers: Vec::new(), turns: sender };
            let own = scheduler.clone();
            let thread = std::thread::Builder::new().name("lane".into());
            let thread = thread.spawn(move || own.run(Box::new(lane))).unwrap();
            let running = Running { scheduler: scheduler.clone(), controls, turns };
            let test = spawn(Scope::Isolated, test(running));
            tokio::time::timeout(LONG, test).await.expect("the test ends").unwrap();
            scheduler.mailbox.close();
            tokio::task::spawn_blocking(|| thread.join()).await.unwrap().unwrap();
        };
        NetworkThreads::run(threads, main).unwrap();
    }
}

#[test]
fn small_batches_run_inline_and_large_ones_on_the_lanes_thread() {
    with_lane(async |mut lane| {
        assert_eq!(lane.turn(1).await, Place::LaneThread, "an idle lane does not stand by");
        for _ in 0..20 {
            lane.until_inline().await;
            assert_eq!(lane.turn(INLINE_WEIGHT_MAX + 1).await, Place::LaneThread);
        }
    });
}

#[test]
fn sockets_are_served_while_an_inline_turn_blocks() {
    with_lane(async |mut lane| {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (accepted, was_accepted) = std::sync::mpsc::channel();
        spawn(Scope::Isolated, async move {
            let connection: TcpStream = listener.accept().await.unwrap().0;
            accepted.send(connection).unwrap();
        });
        *lock(&lane.controls.when_inline) = Some(Box::new(move || {
            let _connection = std::net::TcpStream::connect(address).unwrap();
            was_accepted.recv_timeout(LONG).expect("another thread polls the listener");
        }));
        lane.until_inline().await;
        assert!(lock(&lane.controls.when_inline).is_none());
        lane.until_inline().await;
    });
}

#[test]
fn timer_of_an_inline_turn_and_write_that_nothing_awaits_get_their_turns() {
    with_lane(async |mut lane| {
        let controls = lane.controls.clone();
        let set_timer = move || *lock(&controls.timer) = Some(Instant::now());
        *lock(&lane.controls.when_inline) = Some(Box::new(set_timer));
        lane.until_inline().await;
        assert_eq!(lane.turns.recv().await.unwrap(), (vec![0], Place::LaneThread));
        lane.until_inline().await;
        lane.scheduler.on_written(input(2));
        assert_eq!(lane.turns.recv().await.unwrap().0, [2]);
    });
}

#[test]
fn inputs_from_several_threads_arrive_once_and_in_order() {
    const EACH: u64 = 3000;
    with_lane(async |mut lane| {
        lane.controls.awaits_log.store(true, SeqCst);
        let (log, other) = (lane.scheduler.clone(), lane.scheduler.clone());
        let (mut last, mut count) = ([0; 3], 0);
        for round in 1..=EACH {
            let (log, other) = (log.clone(), other.clone());
            tokio::task::spawn_blocking(move || {
                log.on_written(input(3 * round + 1));
                other.mailbox.push(input(3 * round + 2));
            });
            lane.scheduler.submit(input(3 * round), 1, Urgency::Normal).unwrap();
            while count < 3 * round {
                for number in lane.turns.recv().await.unwrap().0 {
                    let source = &mut last[(number % 3) as usize];
                    assert_eq!(number / 3, *source + 1);
                    (*source, count) = (*source + 1, count + 1);
                }
            }
        }
    });
}
