//! The description of a scene, and the verdict on one of its runs.

use super::step::Run;

/// One example, which runs with and without a safeguard.
#[derive(Clone, Copy, Debug)]
pub struct Scene {
    /// The name of its file.
    pub name: &'static str,
    pub(super) title: &'static str,
    /// The rule that the injected bug removes.
    pub(super) safeguard: &'static str,
    pub(super) code: Excerpt,
    /// The checker that must fail without the safeguard.
    pub(super) checker: &'static str,
    /// What that checker requires, as the end of a sentence.
    pub(super) property: &'static str,
    pub(super) script: fn(Safeguard) -> Run,
}

/// The lines of the product that have the safeguard. Each is named by a part of its text.
#[derive(Clone, Copy, Debug)]
pub(super) struct Excerpt {
    pub(super) path: &'static str,
    /// It occurs once in the file.
    pub(super) first: &'static str,
    pub(super) last: &'static str,
    pub(super) decides: &'static str,
}

/// Which of a scene's two runs this is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Safeguard {
    Kept,
    Removed,
}

impl Safeguard {
    /// The bug to inject in this run.
    pub(super) fn bug<B>(self, bug: B) -> Option<B> {
        (self == Self::Removed).then_some(bug)
    }
}

impl Scene {
    pub(super) fn run(&self, safeguard: Safeguard) -> Run {
        let run = (self.script)(safeguard);
        atoll_base::injected_bug::inject(None);
        run
    }

    /// What the scene's checker has found. A finding ends at its first semicolon, after which
    /// checkers list their evidence.
    pub(super) fn verdict(&self, run: &Run) -> String {
        let Self { name, checker, property, .. } = self;
        let rule = format!("The checker \"{checker}\" requires that {property}.");
        if run.has_passed() {
            return format!("{rule} It found nothing wrong.");
        }
        let found = run.violations.iter().find(|it| it.checker == *checker);
        let found = found.unwrap_or_else(|| panic!("{name} has only {:?}", run.violations));
        let finding = found.what.split("; ").next().unwrap_or_default();
        // The number of an invariant or of a shard means nothing to the reader of a scene.
        let finding = finding.split_once(": ").map_or(finding, |(_, rest)| rest);
        format!("{rule} It found that {finding}.")
    }
}
