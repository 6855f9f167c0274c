//! What a reader sees of a run: steps with messages and states, and the claims about them.

use atoll_base::Term;

use crate::check::Violation;

/// One run of a script.
#[derive(Debug)]
pub(super) struct Run {
    pub(super) steps: Vec<Step>,
    /// What the checkers have found.
    pub(super) violations: Vec<Violation>,
}

#[derive(Debug)]
pub(super) struct Step {
    pub(super) caption: &'static str,
    /// In the order in which they were sent.
    pub(super) messages: Vec<Message>,
    /// Of each participant, after the step.
    pub(super) states: Vec<State>,
}

#[derive(PartialEq, Eq, Debug)]
pub(super) struct Message {
    pub(super) from: String,
    pub(super) to: String,
    pub(super) text: String,
    pub(super) is_lost: bool,
}

#[derive(Debug)]
pub(super) struct State {
    pub(super) name: String,
    pub(super) role: &'static str,
    /// Facts, separated by semicolons.
    pub(super) text: String,
    pub(super) log: Vec<LogEntry>,
}

#[derive(Debug)]
pub(super) struct LogEntry {
    pub(super) term: Term,
    pub(super) text: String,
    pub(super) is_committed: bool,
}

/// The cores that a script drives.
pub(super) trait Stage {
    /// The messages since the last call.
    fn take_messages(&mut self) -> Vec<Message>;
    /// The present state of each participant.
    fn states(&mut self) -> Vec<State>;
    /// The steps so far.
    fn steps(&mut self) -> &mut Vec<Step>;

    /// Ends a step. A message that was repeated is shown once.
    ///
    /// # Panics
    /// If the step does not show what its caption claims.
    #[track_caller]
    fn step(&mut self, caption: &'static str, claim: impl FnOnce(&Step) -> bool) {
        let mut messages = Vec::new();
        for message in self.take_messages() {
            if !messages.contains(&message) {
                messages.push(message);
            }
        }
        let step = Step { caption, messages, states: self.states() };
        assert!(claim(&step), "the run contradicts the caption: {step:#?}");
        self.steps().push(step);
    }
}

impl Run {
    pub(super) fn has_passed(&self) -> bool {
        self.violations.is_empty()
    }
}

impl Message {
    /// A message that arrives.
    pub(super) fn new(from: &str, to: &str, text: String) -> Self {
        Self { from: from.to_owned(), to: to.to_owned(), text, is_lost: false }
    }
}

impl State {
    pub(super) fn new(name: &str, role: &'static str, facts: &[String]) -> Self {
        Self { name: name.to_owned(), role, text: facts.join("; "), log: Vec::new() }
    }
}

impl Step {
    pub(super) fn is(&self, name: &str, role: &str) -> bool {
        self.state(name).role == role
    }

    /// Whether this is one of the facts in a participant's state.
    pub(super) fn has(&self, name: &str, fact: &str) -> bool {
        self.state(name).text.split("; ").any(|it| it == fact)
    }

    pub(super) fn leads(&self, name: &str, term: u64) -> bool {
        self.is(name, "leader") && self.has(name, &format!("term {term}"))
    }

    /// Whether the entries of a participant's log have these terms.
    pub(super) fn has_log(&self, name: &str, terms: &[u64]) -> bool {
        self.state(name).log.iter().map(|it| &it.term.0).eq(terms)
    }

    /// The number of entries that a participant knows to be committed.
    pub(super) fn committed(&self, name: &str) -> usize {
        self.state(name).log.iter().filter(|it| it.is_committed).count()
    }

    /// Whether a message with this beginning has arrived.
    pub(super) fn sent(&self, from: &str, to: &str, text: &str) -> bool {
        self.between(from, to).any(|it| !it.is_lost && it.text.starts_with(text))
    }

    /// Whether a message with this beginning was lost.
    pub(super) fn lost(&self, from: &str, to: &str, text: &str) -> bool {
        self.between(from, to).any(|it| it.is_lost && it.text.starts_with(text))
    }

    pub(super) fn is_waiting(&self, client: &str) -> bool {
        self.has(client, WAITING)
    }

    fn between(&self, from: &str, to: &str) -> impl Iterator<Item = &Message> {
        self.messages.iter().filter(move |it| it.from == from && it.to == to)
    }

    fn state(&self, name: &str) -> &State {
        self.states.iter().find(|it| it.name == name).expect("the scene has this participant")
    }
}

/// The state of a client whose call has not ended.
pub(super) const WAITING: &str = "waits for a response";
