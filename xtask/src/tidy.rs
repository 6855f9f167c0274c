//! Rules on the whole tree that neither the compiler nor clippy can see.
//!
//! Each is a function from the tree to findings, in a file of its own.

mod decoders;
mod exemptions;
mod format_numbers;
mod imports;
mod knobs;
pub(crate) mod layers;
mod links;
mod lints;
mod test_names;

use std::fmt;

use anyhow::Result;

use crate::modules::Modules;
use crate::tree::Tree;

/// One violation of a rule.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Finding {
    /// The file, from the root.
    pub(crate) path: String,
    /// The line, from 1; 0 when the finding is about the whole file.
    pub(crate) line: usize,
    /// The rule's name.
    pub(crate) rule: &'static str,
    /// What is wrong, with the value and the limit.
    pub(crate) text: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { path, line, rule, text } = self;
        match line {
            0 => write!(f, "{path}: {text} [{rule}]"),
            line => write!(f, "{path}:{line}: {text} [{rule}]"),
        }
    }
}

impl Finding {
    fn new(rule: &'static str, path: &str, line: usize, text: impl Into<String>) -> Self {
        Self { path: path.to_owned(), line, rule, text: text.into() }
    }
}

/// Every finding of the rules, sorted.
pub(crate) fn check(tree: &Tree) -> Result<Vec<Finding>> {
    let (mut found, modules) = (Vec::new(), Modules::parse(tree)?);
    imports::check(&modules, &mut found);
    test_names::check(tree, &mut found);
    decoders::check(tree, &mut found);
    exemptions::check(tree, &mut found);
    format_numbers::check(tree, &mut found);
    knobs::check(tree, &mut found);
    layers::check(tree, &mut found);
    lints::check(tree, &mut found);
    links::check(tree, &mut found);
    found.sort();
    Ok(found)
}
