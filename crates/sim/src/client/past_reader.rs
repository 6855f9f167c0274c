//! Reads all accounts as of a past time, as the client library does (TXN-8): asks every shard for its
//! revisions until two rounds agree, and then reads each account at its revision.

use atoll_api::KeyRange;
use atoll_base::{Failure, Revision, Timestamp};
use atoll_cluster::{Consistency, RequestBody, ResponseBody};

use super::ClientContext;
use super::account_group::Group;
use super::record::Pair;
use crate::history::KeyNumber;
use crate::value::TRADED_FROM;

/// The reader gives up after so many rounds, as the client library does at its deadline. The client
/// `time_user` checks which times may be refused, and that none is refused for ever.
const ROUNDS_MAX: u32 = 4;

/// The revisions of each group.
type Revisions = Vec<Vec<(KeyRange, Revision)>>;

/// One read. Every round has one request for each group.
pub(super) struct PastReader {
    groups: Vec<Group>,
    accounts: u32,
    time: Timestamp,
    rounds: u32,
    before: Revisions,
    revisions: Revisions,
    /// Once the revisions are known: the account of each group that is being read.
    account: Option<u32>,
    found: Vec<(Group, Pair)>,
    is_refused: bool,
}

/// What follows a round.
pub(super) enum PastProgress {
    Ask(Vec<(usize, RequestBody)>),
    Read(Vec<(Group, Pair)>),
    /// A request failed, or the history is gone.
    Refused,
}

impl PastReader {
    pub(super) fn new(groups: Vec<Group>, accounts: u32, time: Timestamp) -> Self {
        let (revisions, before, found) = (vec![Vec::new(); groups.len()], Vec::new(), Vec::new());
        Self {
            groups,
            accounts,
            time,
            rounds: 0,
            before,
            revisions,
            account: None,
            found,
            is_refused: false,
        }
    }

    pub(super) fn questions(&self) -> Vec<(usize, RequestBody)> {
        let question = |(group, parts): (&Group, &Vec<(KeyRange, Revision)>)| {
            let Some(account) = self.account else {
                return RequestBody::AsOf { range: group.range(), time: self.time };
            };
            let key = group.key(KeyNumber(TRADED_FROM + account));
            let (_, at) = parts.iter().find(|it| it.0.contains(&key)).expect("parts have no gaps");
            RequestBody::Get { key, at: Some(*at), consistency: Consistency::Linearizable }
        };
        self.groups.iter().zip(&self.revisions).map(question).enumerate().collect()
    }

    pub(super) fn on_answer(
        &mut self,
        place: usize,
        answer: Result<ResponseBody, Failure>,
        ctx: &mut ClientContext<'_>,
    ) {
        let group = self.groups[place];
        match answer {
            Ok(ResponseBody::AsOf(past)) if !past.parts.is_empty() => {
                self.revisions[place] = past.parts
            }
            Ok(ResponseBody::Get { kv, .. }) => {
                self.found.extend(kv.and_then(|kv| group.pair(&kv, ctx)).map(|pair| (group, pair)));
            }
            _ => self.is_refused = true,
        }
    }

    pub(super) fn end_round(&mut self) -> PastProgress {
        self.rounds += 1;
        self.account = match self.account {
            _ if self.is_refused => return PastProgress::Refused,
            Some(account) if account + 1 < self.accounts => Some(account + 1),
            Some(_) => {
                self.found.sort_by_key(|(group, pair)| (*group, pair.key));
                return PastProgress::Read(std::mem::take(&mut self.found));
            }
            None if self.before == self.revisions => Some(0),
            None if self.rounds == ROUNDS_MAX => return PastProgress::Refused,
            None => None,
        };
        self.before.clone_from(&self.revisions);
        PastProgress::Ask(self.questions())
    }
}
