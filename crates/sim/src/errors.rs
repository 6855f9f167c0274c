//! Captures the product's error logs. An unexpected error fails the run.
//!
//! The subscriber is local to the run's thread.

use std::cell::RefCell;
use std::fmt::Write;

use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

thread_local! {
    static FIRST_ERROR: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Runs `f` while errors logged on this thread are kept.
pub(crate) fn kept_during<R>(f: impl FnOnce() -> R) -> R {
    FIRST_ERROR.take();
    tracing::subscriber::with_default(Keeper, f)
}

/// The first error since the last call, if there was one.
pub(crate) fn take_first() -> Option<String> {
    FIRST_ERROR.take()
}

struct Keeper;

impl Subscriber for Keeper {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() == Level::ERROR
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::ERROR)
    }

    fn new_span(&self, _span: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _span: &Id, _values: &Record<'_>) {}

    fn record_follows_from(&self, _span: &Id, _follows: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut line = Line(String::new());
        event.record(&mut line);
        FIRST_ERROR.with_borrow_mut(|first| _ = first.get_or_insert(line.0));
    }

    fn enter(&self, _span: &Id) {}

    fn exit(&self, _span: &Id) {}
}

struct Line(String);

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        let gap = if self.0.is_empty() { "" } else { ", " };
        let name = field.name();
        // Writing to a string can't fail.
        let _ = match name {
            "message" => write!(self.0, "{gap}{value:?}"),
            _ => write!(self.0, "{gap}{name} {value:?}"),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_kept_and_warnings_are_not() {
        kept_during(|| {
            tracing::warn!("not this");
            tracing::error!(shard = 7, "replica can't be made");
            tracing::error!("nor this");
        });
        assert_eq!(take_first().as_deref(), Some("replica can't be made, shard 7"));
        assert_eq!(take_first(), None);
    }
}
