//! Map and reduce functions: built-ins, external programs and Rust functions.
//!
//! A map function reads the lines of one file at a time and emits pairs, or output if there is no
//! reduce function. A reduce function reads all pairs of a part, sorted by key, and writes output.

mod custom;
mod map;
mod program;
mod reduce;
mod wasm;

use std::sync::Arc;

use atoll_fs::objects::ObjectStore;
use bytes::Bytes;
use regex::bytes::Regex;

pub use custom::{Emit, MapFunction, Record, ReduceFunction, Values};
pub(crate) use map::Source;
pub(crate) use program::Program;
pub(crate) use wasm::{Module, encode_pair};

use super::collector::Combine;
use super::input::without_return;
use super::options::{Backslashes, InputOptions, Options};
use crate::JobError;
use crate::cuts::end_of_fields;

/// The most keys that `top:N` keeps.
const TOP_MAX: usize = 1_000_000;

/// The map function of a job.
#[derive(Clone)]
pub(crate) enum Map {
    /// Every word is a key.
    Words,
    /// Every line is a key.
    Lines,
    /// As `Lines`, with a carriage return at its end, as `sort` keeps it.
    ExactLines,
    /// A line is a key, a tab and a value.
    Pairs,
    /// As `Pairs`; the value starts with the number of the input.
    Tagged,
    /// Lines that match are output. There is no reduce function.
    Grep(Regex),
    /// A command reads the lines and prints pairs.
    Program(Program),
    /// A WebAssembly module.
    Wasm(Module),
    /// A custom Rust function.
    Custom(MapFunction),
}

/// The reduce function of a job.
#[derive(Clone)]
pub(crate) enum Reduce {
    /// The sum of the values, which are decimal numbers.
    Sum,
    /// The number of pairs.
    Count,
    /// Every key once.
    Distinct,
    /// The most frequent keys.
    Top(usize),
    /// Every key as often as it was emitted.
    Keys,
    /// The files in which a key occurs.
    Files,
    /// The inner join of two inputs by key.
    Join,
    /// A command reads the pairs and prints the output.
    Program(Program),
    /// A WebAssembly module.
    Wasm(Module),
    /// A custom Rust function.
    Custom(ReduceFunction),
}

/// The functions of a job, ready to run.
#[derive(Clone)]
pub struct Functions {
    pub(crate) map: Map,
    /// None if the map function writes the output.
    pub(crate) reduce: Option<Reduce>,
    pub(crate) combiner: Option<Program>,
    pub(crate) key_fields: u32,
    pub(crate) input: InputOptions,
}

/// Built-in jobs, for messages and help.
pub const BUILT_IN: &str = "wordcount, index, grep:REGEX, sort, sum, count, distinct, top:N, join";

impl Functions {
    fn new(map: Map, reduce: Option<Reduce>) -> Self {
        Self { map, reduce, combiner: None, key_fields: 1, input: InputOptions::default() }
    }

    /// The built-in job `name`, for example `wordcount` or `grep:ERROR`.
    ///
    /// # Errors
    /// [`JobError::Refused`] if the name is unknown or the argument invalid.
    pub fn built_in(name: &str) -> Result<Self, JobError> {
        let (function, argument) = match name.split_once(':') {
            Some((function, argument)) => (function, Some(argument)),
            None => (name, None),
        };
        let functions = |map, reduce| Self::new(map, Some(reduce));
        let found = match (function, argument) {
            ("wordcount", None) => functions(Map::Words, Reduce::Count),
            ("index", None) => functions(Map::Words, Reduce::Files),
            ("sort", None) => functions(Map::ExactLines, Reduce::Keys),
            ("sum", None) => functions(Map::Pairs, Reduce::Sum),
            ("count", None) => functions(Map::Pairs, Reduce::Count),
            ("distinct", None) => functions(Map::Pairs, Reduce::Distinct),
            ("join", None) => functions(Map::Tagged, Reduce::Join),
            ("top", Some(number)) => functions(Map::Pairs, Reduce::Top(top_size(number)?)),
            ("grep", Some(pattern)) => Self::new(Map::Grep(regex(pattern)?), None),
            ("grep" | "top", None) => {
                let refused = format!("{function} needs an argument: grep:REGEX or top:N");
                return Err(JobError::Refused(refused));
            }
            _ => {
                let refused = format!("no built-in job is named {name}; there are {BUILT_IN}");
                return Err(JobError::Refused(refused));
            }
        };
        Ok(found)
    }

    /// Uses shell commands as functions. A map function may also be `words`, `lines` or `pairs`, a
    /// reduce function `sum`, `count`, `distinct` or `top:N`. Without a reduce function the map
    /// function writes the output.
    ///
    /// # Errors
    /// [`JobError::Refused`] if an argument is invalid.
    pub fn programs(
        map: &str,
        reduce: Option<&str>,
        files: &[(String, Bytes)],
    ) -> Result<Self, JobError> {
        let program = |command: &str| Program::new(command, files);
        let reduce = match reduce {
            None => None,
            Some("sum") => Some(Reduce::Sum),
            Some("count") => Some(Reduce::Count),
            Some("distinct") => Some(Reduce::Distinct),
            Some(command) => Some(match command.strip_prefix("top:") {
                Some(number) => Reduce::Top(top_size(number)?),
                None => Module::named(command, "reduce", files)?
                    .map_or_else(|| Reduce::Program(program(command)), Reduce::Wasm),
            }),
        };
        let map = match map {
            "words" => Map::Words,
            "lines" => Map::Lines,
            "pairs" => Map::Pairs,
            command => Module::named(command, "map", files)?
                .map_or_else(|| Map::Program(program(command)), Map::Wasm),
        };
        if reduce.is_none() && !matches!(map, Map::Program(_) | Map::Wasm(_)) {
            return Err(JobError::Refused(
                "a built-in map function needs a reduce function".into(),
            ));
        }
        Ok(Self::new(map, reduce))
    }

    /// Uses custom Rust functions.
    #[must_use]
    pub fn custom(map: MapFunction, reduce: ReduceFunction) -> Self {
        Self::new(Map::Custom(map), Some(Reduce::Custom(reduce)))
    }

    /// Sets the number of fields of a key, and the combiner.
    pub(crate) fn with(
        self,
        key_fields: u32,
        combiner: Option<&str>,
        files: &[(String, Bytes)],
    ) -> Result<Self, JobError> {
        if combiner.is_some() && !matches!(self.reduce, Some(Reduce::Program(_) | Reduce::Wasm(_)))
        {
            return Err(JobError::Refused("a combiner needs a reduce command or module".into()));
        }
        let program = |command: &str| Program::new(command, files);
        Ok(Self { combiner: combiner.map(program), key_fields, ..self })
    }

    /// Applies the options of a job.
    pub(crate) fn with_options(mut self, options: Options) -> Self {
        for program in self.commands() {
            let earlier = std::mem::replace(&mut program.options, options.commands.clone());
            program.options.inherited.extend(earlier.inherited);
        }
        let is_summed = matches!((&self.map, &self.reduce), (Map::Pairs, Some(Reduce::Sum)));
        let needs_values = is_summed || matches!(self.map, Map::Tagged);
        let store = self.input.store.take();
        Self { input: InputOptions { needs_values, is_summed, store, ..options.input }, ..self }
    }

    /// Reads and writes `s3://` through this store.
    #[must_use]
    pub fn with_object_store(mut self, store: Arc<dyn ObjectStore>) -> Self {
        self.input.store = Some(store);
        self
    }

    /// Lets commands inherit only these variables of this process. A final `*` stands for any end
    /// of a name.
    #[must_use]
    pub fn inherit_only(mut self, variables: &[String]) -> Self {
        self.commands().for_each(|program| program.options.inherited.push(variables.to_vec()));
        self
    }

    fn commands(&mut self) -> impl Iterator<Item = &mut Program> {
        let map = if let Map::Program(map) = &mut self.map { Some(map) } else { None };
        let reduce = if let Some(Reduce::Program(it)) = &mut self.reduce { Some(it) } else { None };
        [map, reduce, self.combiner.as_mut()].into_iter().flatten()
    }

    /// True if the job has the option `last-wins`.
    #[doc(hidden)]
    #[must_use]
    pub fn allows_repeated_keys(&self) -> bool {
        self.input.last_wins
    }

    /// True if tasks start processes.
    #[must_use]
    pub fn runs_commands(&self) -> bool {
        matches!(self.map, Map::Program(_))
            || matches!(self.reduce, Some(Reduce::Program(_)))
            || self.combiner.is_some()
    }

    /// True if the lines for an output keyspace have escapes.
    #[doc(hidden)]
    #[must_use]
    pub fn has_escapes(&self) -> bool {
        self.input.backslashes != Backslashes::Plain
    }

    /// How pairs are combined before they are sorted.
    pub(crate) fn combine(&self) -> Combine {
        match &self.reduce {
            Some(Reduce::Sum) => Combine::Sum,
            Some(Reduce::Count | Reduce::Distinct | Reduce::Top(_)) => Combine::Count,
            Some(Reduce::Files) => Combine::Files,
            _ => Combine::Nothing,
        }
    }

    /// Whether a built-in map function feeds totals, so that the order of the input has no effect.
    pub(crate) fn only_adds_up(&self) -> bool {
        matches!(self.map, Map::Words | Map::Lines | Map::ExactLines | Map::Pairs)
            && matches!(self.combine(), Combine::Sum | Combine::Count)
            && self.combiner.is_none()
    }

    /// True if all pairs must be in one part.
    #[must_use]
    pub fn needs_one_part(&self) -> bool {
        matches!(self.reduce, Some(Reduce::Top(_)))
    }

    /// True if map tasks write the output.
    #[must_use]
    pub fn is_map_only(&self) -> bool {
        self.reduce.is_none()
    }

    /// The number of inputs that the functions need, if that is fixed.
    #[must_use]
    pub fn inputs(&self) -> Option<usize> {
        matches!(self.reduce, Some(Reduce::Join)).then_some(2)
    }
}

fn top_size(number: &str) -> Result<usize, JobError> {
    let size = number.parse().ok().filter(|size| (1..=TOP_MAX).contains(size));
    let refused = || format!("top:N needs a number from 1 to {TOP_MAX}, not {number}");
    size.ok_or_else(|| JobError::Refused(refused()))
}

/// Compiles a pattern that also works on invalid UTF-8.
fn regex(pattern: &str) -> Result<Regex, JobError> {
    Regex::new(pattern).map_err(|error| JobError::Refused(format!("grep:{pattern}: {error}")))
}

/// Splits a line after its key. A carriage return before the newline belongs to neither part.
pub(crate) fn split_pair(line: &[u8], key_fields: u32) -> (&[u8], Option<&[u8]>) {
    let line = without_return(line);
    match end_of_fields(line, key_fields) {
        Some(tab) => (&line[..tab], Some(&line[tab + 1..])),
        None => (line, None),
    }
}
