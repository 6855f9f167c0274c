//! A command counts once, however many other clients come between it and its repeats.
//!
//! Source: SESSION-1 and SESSION-6. Each command adds 1 to a counter that nothing else writes, and
//! the next one begins when it has a result. So the checker knows the counter.

use atoll_api::Reply;
use atoll_api::increment::Increment;

use super::{Violation, require};

/// The name of the checker.
pub(crate) const CHECKER: &str = "exactly once";

/// The first reply to each command of one counter.
#[derive(Default)]
pub(crate) struct Repeats {
    replies: Vec<Reply>,
}

impl Repeats {
    /// Checks the reply to a command, or to a repeat of it. Commands are numbered from 0.
    pub(crate) fn on_reply(&mut self, command: usize, reply: Reply) -> Result<(), Violation> {
        if let Some(first) = self.replies.get(command) {
            return require(*first == reply, CHECKER, || {
                format!("a repeat got {reply:?} after {first:?}")
            });
        }
        let number = match &reply {
            Reply::Incremented { number, .. } => Some(*number),
            Reply::Txn { results, .. } => results.first().and_then(Increment::number_in),
            _ => None,
        };
        let expected = command as i64 + 1;
        require(number == Some(expected), CHECKER, || {
            format!("increment {expected} got {reply:?}")
        })?;
        self.replies.push(reply);
        Ok(())
    }
}
