//! The records of a run for its timeline: roles and terms, messages, faults and trace lines.
//!
//! A [`Timeline`] only reads the run, so the run is the same with and without it. The page holds
//! the records as JSON, and `page.js` draws them. The page loads nothing, and puts the run's data
//! into the document only as text.

pub(crate) mod call_words;
pub(crate) mod text;
mod window;

use std::collections::BTreeMap;
use std::fmt;

use atoll_base::{NodeId, ShardId, Time};
use atoll_cluster::{CallerId, ReplicaStatus, ShardRequest, ShardResponse};
use atoll_replica::PeerMessage;

use crate::check::Violation;
use crate::faults::{Fault, FaultKind, Planned};
use crate::history::Stamp;
use crate::network::Place;
use atoll_raft_steps::text::Kind;
use text::{Quoted, shorten};
use window::Window;

/// With the limit of a text, these bound the size of a page.
const MESSAGES_MAX: usize = 30_000;
const STATES_MAX: usize = 5_000;
const LINES_MAX: usize = 2_000;
const FAULTS_MAX: usize = 1_000;

/// The part of a run whose records are kept if there are too many.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Interest {
    Start,
    /// The time around the response or call with this stamp.
    Call(Stamp),
    End,
}

/// What the network did with a message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Delivery {
    pub(crate) from: Place,
    pub(crate) to: Place,
    /// `None` if it is lost.
    pub(crate) arrives: Option<Time>,
    pub(crate) is_cut: bool,
}

/// Each record is a JSON array that begins with its time in microseconds and its step.
pub(crate) struct Timeline {
    interest: Interest,
    /// When the run reached the part of interest.
    reached: Option<Time>,
    /// The call whose response has reached its client in this step.
    answered: Option<(CallerId, u64)>,
    /// That call in the step of interest. Earlier attempts of the same operation have other ids.
    served: Option<(CallerId, u64)>,
    now: Time,
    step: u64,
    messages: Window,
    states: Window,
    lines: Window,
    faults: Window,
    /// The faults that the end of another one may end early, by their number in the schedule.
    open_faults: BTreeMap<usize, Fault>,
    fault_ends: Window,
    /// The shard of each request, because a response names none.
    shards: BTreeMap<(CallerId, u64), ShardId>,
    /// What was last recorded of each node.
    nodes: BTreeMap<NodeId, NodeView>,
}

#[derive(Default)]
struct NodeView {
    condition: String,
    /// Its turns when its replicas were read; `None` if it was down.
    turns: Option<u64>,
    /// The role and term of each replica.
    replicas: BTreeMap<ShardId, (&'static str, u64)>,
}

impl Timeline {
    pub(crate) fn new(interest: Interest) -> Self {
        Self {
            interest,
            reached: (interest == Interest::Start).then_some(Time::ZERO),
            answered: None,
            served: None,
            now: Time::ZERO,
            step: 0,
            messages: Window::new(MESSAGES_MAX),
            states: Window::new(STATES_MAX),
            lines: Window::new(LINES_MAX),
            faults: Window::new(FAULTS_MAX),
            open_faults: BTreeMap::new(),
            fault_ends: Window::new(FAULTS_MAX),
            shards: BTreeMap::new(),
            nodes: BTreeMap::new(),
        }
    }

    pub(crate) fn begin_step(&mut self, now: Time) {
        (self.now, self.step) = (now, self.step + 1);
        self.answered = None;
    }

    /// A response reaches its client.
    pub(crate) fn on_answered(&mut self, response: &ShardResponse) {
        self.answered = Some((response.origin, response.id));
    }

    /// The clients' history has given out this stamp.
    pub(crate) fn on_stamp(&mut self, stamp: Stamp) {
        if self.reached.is_none() && matches!(self.interest, Interest::Call(it) if it <= stamp) {
            self.reached = Some(self.now);
            self.served = self.answered;
        }
    }

    pub(crate) fn on_peer_message(&mut self, delivery: Delivery, message: &PeerMessage) {
        let (kind, text) = text::peer_message(message);
        self.on_message(delivery, message.shard, kind, &text);
    }

    pub(crate) fn on_request(&mut self, delivery: Delivery, request: &ShardRequest) {
        let ShardRequest { origin, id, shard, body, .. } = request;
        self.shards.insert((*origin, *id), *shard);
        let text = shorten(format_args!("call {}.{id} {}", origin.0, call_words::request(body)));
        self.on_message(delivery, *shard, Kind::Client, &text);
    }

    pub(crate) fn on_response(&mut self, delivery: Delivery, response: &ShardResponse) {
        let ShardResponse { origin, id, body, .. } = response;
        let shard = self.shards.get(&(*origin, *id)).copied().unwrap_or_default();
        let revision = body.as_ref().ok().and_then(call_words::revision);
        let revision = revision.map(|it| format!(", at revision {it}")).unwrap_or_default();
        let words = call_words::response(body);
        let text = shorten(format_args!("call {}.{id} {words}{revision}", origin.0));
        self.on_message(delivery, shard, Kind::Client, &text);
    }

    fn on_message(&mut self, delivery: Delivery, shard: ShardId, kind: Kind, text: &str) {
        let [from, to] = [delivery.from, delivery.to].map(|place| match place {
            Place::Node(node) => format!("\"node {node}\""),
            Place::Client(client) => format!("\"client {client}\""),
        });
        let arrives = match delivery.arrives {
            Some(at) => micros(at).to_string(),
            None if delivery.is_cut => "\"cut\"".to_owned(),
            None => "\"lost\"".to_owned(),
        };
        let fields = format!("{shard},{from},{to},{arrives},\"{kind:?}\",{}", Quoted(text));
        self.messages.push(self.record(&fields), self.reached);
    }

    pub(crate) fn on_line(&mut self, text: fmt::Arguments<'_>) {
        let fields = Quoted(&shorten(text)).to_string();
        self.lines.push(self.record(&fields), self.reached);
    }

    pub(crate) fn on_fault(&mut self, number: usize, planned: &Planned, until: Time, text: &str) {
        let fields = format!("{},{},{number}", micros(until), Quoted(text));
        self.faults.push(self.record(&fields), self.reached);
        if planned.kind != FaultKind::Lasting {
            self.open_faults.insert(number, planned.fault.clone());
        }
    }

    /// A fault reaches its planned end. Records the end of the others that it ends too.
    pub(crate) fn on_fault_end(&mut self, number: usize, fault: &Fault) {
        self.open_faults.remove(&number);
        let ended = self.open_faults.extract_if(.., |_, other| other.ends_with(fault));
        for (number, _) in Vec::from_iter(ended) {
            self.fault_ends.push(self.record(&number.to_string()), self.reached);
        }
    }

    /// Records what has changed on a node. `turns` is `None` while it is down, and `condition` is
    /// empty while no fault affects it.
    pub(crate) fn on_node(
        &mut self,
        node: NodeId,
        condition: String,
        turns: Option<u64>,
        statuses: impl Iterator<Item = ReplicaStatus>,
    ) {
        let view = self.nodes.entry(node).or_default();
        // Shard 0 stands for the node itself, and an empty state ends the previous one.
        let mut changes = Vec::new();
        if view.condition != condition {
            changes.push(format!("0,{node},{},0,\"\"", Quoted(&condition)));
            view.condition = condition;
        }
        if std::mem::replace(&mut view.turns, turns) != turns {
            let mut old = std::mem::take(&mut view.replicas);
            for status in statuses {
                let ReplicaStatus { shard, state, term, last_index, commit_index, .. } = status;
                if old.remove(&shard) != Some((state, term.0)) {
                    let log = format!("last index {last_index}, commit index {commit_index}");
                    changes.push(format!("{shard},{node},{},{term},\"{log}\"", Quoted(state)));
                }
                view.replicas.insert(shard, (state, term.0));
            }
            changes.extend(old.keys().map(|shard| format!("{shard},{node},\"\",0,\"\"")));
        }
        for fields in changes {
            self.states.push(self.record(&fields), self.reached);
        }
    }

    fn record(&self, fields: &str) -> (Time, String) {
        (self.now, format!("[{},{},{fields}]", micros(self.now), self.step))
    }

    /// The whole page. `summary` is the line that `atoll sim` prints for the run.
    pub(crate) fn page(
        &self,
        command: &str,
        summary: &str,
        violation: Option<&Violation>,
    ) -> String {
        let call = self.reached.filter(|_| matches!(self.interest, Interest::Call(_)));
        let served = self.served.map(|(origin, id)| format!("\"call {}.{id} \"", origin.0));
        let fields = [
            ("command", Quoted(command).to_string()),
            ("summary", Quoted(summary).to_string()),
            ("checker", violation.map_or("null".to_owned(), |it| Quoted(it.checker).to_string())),
            ("call", call.map_or("null".to_owned(), |at| micros(at).to_string())),
            ("served", served.unwrap_or_else(|| "null".to_owned())),
            ("end", micros(self.now).to_string()),
            ("steps", self.step.to_string()),
            ("nodes", self.nodes.len().to_string()),
            ("faults", self.faults.json()),
            ("faultEnds", self.fault_ends.json()),
            ("states", self.states.json()),
            ("lines", self.lines.json()),
            ("messages", self.messages.json()),
        ];
        let fields = fields.map(|(name, value)| format!("\"{name}\":{value}")).join(",\n");
        format!(
            "{}<script id=\"run\" type=\"application/json\">{{{fields}}}</script>\n\
             <script>\n{}</script>\n",
            include_str!("page.html"),
            include_str!("page.js"),
        )
    }
}

fn micros(time: Time) -> u64 {
    time.0 / 1_000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_of_the_run_is_never_markup() {
        let text = "</script><img src=x>\"\\\n";
        let mut timeline = Timeline::new(Interest::End);
        timeline.on_line(format_args!("{text}"));
        let page = timeline.page(text, text, None);
        assert_eq!(page.matches(r#""\u003c/script>\u003cimg src=x>\"\\\u000a""#).count(), 3);
        assert!(!page.contains("<img") && !page.contains("innerHTML"));
    }
}
