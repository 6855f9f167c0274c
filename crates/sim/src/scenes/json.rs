//! A scene as JSON, from which the site draws it.

use super::scene::{Excerpt, Safeguard, Scene};
use super::step::{LogEntry, Message, Run, State, Step};
use crate::timeline::text::Quoted;

impl Scene {
    /// Runs the scene with and without its safeguard, and describes both runs.
    ///
    /// # Panics
    /// If a run contradicts a caption, fails with the safeguard, or passes without it.
    #[must_use]
    pub fn to_json(&self) -> String {
        let (with, without) = (self.run(Safeguard::Kept), self.run(Safeguard::Removed));
        assert!(with.has_passed(), "{} fails: {:?}", self.name, with.violations);
        assert!(!without.has_passed(), "{} passes without its safeguard", self.name);
        let Excerpt { path, first, last, decides } = self.code;
        let code = [("path", path), ("first", first), ("last", last), ("decides", decides)];
        object(&[
            ("name", text(self.name)),
            ("title", text(self.title)),
            ("safeguard", text(self.safeguard)),
            ("code", object(&code.map(|(name, value)| (name, text(value))))),
            ("participants", list(&with.steps[0].states, |it| text(&it.name))),
            ("with", self.run_json(&with)),
            ("without", self.run_json(&without)),
        ])
    }

    fn run_json(&self, run: &Run) -> String {
        object(&[
            ("steps", list(&run.steps, step)),
            ("passed", run.has_passed().to_string()),
            ("verdict", text(&self.verdict(run))),
        ])
    }
}

fn step(it: &Step) -> String {
    object(&[
        ("caption", text(it.caption)),
        ("messages", list(&it.messages, message)),
        ("states", list(&it.states, state)),
    ])
}

fn message(it: &Message) -> String {
    object(&[
        ("from", text(&it.from)),
        ("to", text(&it.to)),
        ("text", text(&it.text)),
        ("lost", it.is_lost.to_string()),
    ])
}

fn state(it: &State) -> String {
    object(&[("role", text(it.role)), ("text", text(&it.text)), ("log", list(&it.log, entry))])
}

fn entry(it: &LogEntry) -> String {
    object(&[
        ("term", it.term.to_string()),
        ("text", text(&it.text)),
        ("committed", it.is_committed.to_string()),
    ])
}

fn object(fields: &[(&str, String)]) -> String {
    let fields: Vec<_> = fields.iter().map(|(name, value)| format!("\"{name}\":{value}")).collect();
    format!("{{{}}}", fields.join(","))
}

fn list<T>(items: &[T], item: fn(&T) -> String) -> String {
    format!("[{}]", Vec::from_iter(items.iter().map(item)).join(",\n"))
}

fn text(value: &str) -> String {
    Quoted(value).to_string()
}
