//! The budgets give a first and a second user at least what release 0.4.0 gave them.

use std::sync::Mutex;

use atoll_api::UserHash;
use atoll_base::ShardId;
use futures_util::FutureExt as _;
use prometheus_client::metrics::counter::Counter;

use super::*;
use crate::mutex::lock;

const MIB: usize = 1 << 20;
const SHARD: ShardId = ShardId(2);
const SMALL_BYTES: usize = 16 << 10;

/// The tests of one process have a single budget for responses.
pub(super) static USES_RESPONSES: Mutex<()> = Mutex::new(());

/// What a user takes until it is refused. Memory is measured in MiB.
#[derive(Clone, Copy, Debug)]
enum Load {
    Items(Resource),
    /// Requests of 1 MiB in these pools.
    Large(&'static [Pool], Keyspaces),
    Small(Keyspaces),
    /// Calls of 1 MiB, through so many connections of a cluster without users.
    Connections(u64, Keyspaces),
    Nats,
    Responses(Keyspaces),
}

#[derive(Clone, Copy, Debug)]
enum Keyspaces {
    One(&'static str),
    Many,
}

struct Node {
    items: ItemBudgets,
    requests: RequestBudget,
    held: Vec<Box<dyn Send>>,
}

impl Keyspaces {
    fn of_request(self, number: usize) -> Option<Holder> {
        Some(match self {
            Self::One(name) => Holder::keyspace(name),
            Self::Many => Holder::keyspace(&number.to_string()),
        })
    }
}

impl Node {
    fn new() -> Self {
        let requests = RequestBudget::new(256 * MIB, 16 * MIB, Counter::default());
        Self { items: ItemBudgets::default(), requests, held: Vec::new() }
    }

    /// Returns how much the user gets.
    fn fill(&mut self, user: u32, load: Load) -> usize {
        let before = self.held.len();
        while let Some(taken) = self.take(UserHash(user), load, self.held.len()) {
            self.held.push(taken);
        }
        let count = self.held.len() - before;
        match load {
            Load::Small(_) => count * SMALL_BYTES / MIB,
            Load::Nats => count * 2,
            _ => count,
        }
    }

    fn take(&self, user: UserHash, load: Load, number: usize) -> Option<Box<dyn Send>> {
        let caller = Holder::User(user);
        let reserve = |pool, bytes, caller, keyspaces: Keyspaces| {
            self.requests.reserve(pool, bytes, caller, || keyspaces.of_request(number)).ok()
        };
        Some(match load {
            Load::Items(resource) => Box::new(self.items.take(user, None, resource, 1).ok()?),
            Load::Large(pools, keyspaces) => {
                Box::new(pools.iter().find_map(|pool| reserve(*pool, MIB, caller, keyspaces))?)
            }
            Load::Small(keyspaces) => {
                Box::new(reserve(Pool::Calls, SMALL_BYTES, caller, keyspaces)?)
            }
            Load::Connections(count, keyspaces) => {
                let mut callers = (0..count).map(Holder::Connection);
                Box::new(callers.find_map(|caller| reserve(Pool::Calls, MIB, caller, keyspaces))?)
            }
            Load::Nats => Box::new(self.requests.wait_for(2 * MIB, caller).now_or_never()?),
            Load::Responses(keyspaces) => {
                let recipient =
                    Recipient { caller, connection: None, keyspace: keyspaces.of_request(number) };
                Box::new(recipient.has_room(MIB).then(|| recipient.count(MIB))?)
            }
        })
    }
}

#[tokio::test]
async fn first_and_second_user_get_at_least_what_release_0_4_0_gave_them() {
    use Keyspaces::{Many, One};
    use Load::{Connections, Items, Large, Nats, Responses, Small};
    const CALLS: &[Pool] = &[Pool::Calls];
    const SESSIONS: &[Pool] = &[Pool::Sessions];
    const STREAMS: &[Pool] = &[Pool::Streams];
    const BOTH: &[Pool] = &[Pool::Calls, Pool::Sessions];
    const NO_CALLS: &[Pool] = &[Pool::Sessions, Pool::Streams];
    const ALL: &[Pool] = &[Pool::Calls, Pool::Sessions, Pool::Streams];
    let of_items = |resource, first, second| (Items(resource), first, Items(resource), second);
    // The first user's load and amount, and then those of the second. A first user of items could
    // have the whole limit or the sum of its shares of two APIs. A second got most beside one API.
    let in_0_4_0 = [
        of_items(Resource::Watches(SHARD), 10_000, 5000),
        of_items(Resource::LockWaits(SHARD), 16_384, 8192),
        of_items(Resource::MessageWaits(SHARD), 16_384, 8192),
        of_items(Resource::Views, 32, 28),
        of_items(Resource::Dispatchers, 9000, 900),
        of_items(Resource::Pulls, 90_000, 9000),
        (Large(CALLS, One("a")), 64, Large(CALLS, One("a")), 15),
        (Large(CALLS, One("a")), 64, Large(CALLS, One("b")), 17),
        (Large(CALLS, One("a")), 64, Large(CALLS, Many), 25),
        (Large(CALLS, Many), 77, Large(CALLS, Many), 15),
        (Connections(4, One("a")), 64, Large(CALLS, One("b")), 17),
        (Connections(100, One("a")), 79, Large(CALLS, One("b")), 9),
        (Large(SESSIONS, One("a")), 41, Large(SESSIONS, One("a")), 7),
        (Large(SESSIONS, One("a")), 41, Large(SESSIONS, One("b")), 12),
        (Large(SESSIONS, Many), 77, Large(SESSIONS, Many), 15),
        (Large(STREAMS, Many), 77, Large(STREAMS, Many), 15),
        (Large(BOTH, One("a")), 105, Large(CALLS, One("b")), 17),
        (Large(BOTH, Many), 144, Large(CALLS, Many), 13),
        (Large(ALL, Many), 209, Large(CALLS, One("b")), 8),
        (Small(One("a")), 64, Small(One("b")), 16),
        (Small(Many), 76, Small(Many), 15),
        (Large(NO_CALLS, Many), 144, Nats, 32),
        (Nats, 40, Nats, 8),
        (Nats, 40, Small(One("a")), 56),
        (Nats, 40, Large(CALLS, One("a")), 32),
        (Responses(One("a")), 128, Responses(One("a")), 52),
        (Responses(One("a")), 128, Responses(One("b")), 52),
    ];
    let _alone = lock(&USES_RESPONSES);
    for (first_load, first_min, second_load, second_min) in in_0_4_0 {
        let mut node = Node::new();
        let first = node.fill(1, first_load);
        assert!(first >= first_min, "{first_load:?}: {first}, was {first_min}");
        let second = node.fill(2, second_load);
        assert!(
            second >= second_min,
            "{second_load:?} beside {first_load:?}: {second}, was {second_min}"
        );
    }
}

#[tokio::test]
async fn nats_messages_arrive_while_other_kinds_fill_the_common_memory() {
    let mut node = Node::new();
    for user in 1..100 {
        node.fill(user, Load::Large(&[Pool::Sessions, Pool::Streams], Keyspaces::Many));
    }
    assert_eq!(node.fill(100, Load::Nats), 32);
}

#[test]
fn stalled_callers_leave_room_for_a_large_read_of_their_keyspace() {
    const BYTES: usize = 8 * MIB;
    let user = |number| Holder::User(UserHash(number));
    let connection = |number| Holder::Connection(u64::from(number));
    let keyspace = Some(Holder::keyspace("a"));
    let without_users = |n| Recipient { caller: connection(n), connection: None, keyspace };
    let with_one_connection =
        |n| Recipient { caller: user(n), connection: Some(connection(n)), keyspace };
    let with_many_connections = |n| Recipient { caller: user(n), connection: None, keyspace };
    let leave_room = |stalled, recipient: &dyn Fn(u32) -> Recipient| {
        let mut unread = Vec::new();
        for caller in (0..stalled).map(recipient) {
            while caller.has_room(BYTES) {
                unread.push(caller.count(BYTES));
            }
        }
        recipient(stalled).has_room(BYTES)
    };
    let _alone = lock(&USES_RESPONSES);
    assert!(leave_room(10, &without_users));
    assert!(leave_room(10, &with_one_connection));
    assert!(leave_room(6, &with_many_connections));
}
