//! The input of map tasks: finding files, splitting them, and reading whole lines.

mod content;
mod files;
mod lines;
mod names;
mod objects;
mod records;
mod split;

pub(crate) use crate::split::{InputFile, ShardRange, Split, SplitRange};
pub(crate) use content::Content;
pub use content::LINE_BYTES_MAX;
pub use files::expand;
pub(crate) use files::expand_with;
pub(crate) use lines::{LineReader, Lines, PADDING, without_return};
pub use split::{SplitSize, split};
pub(crate) use split::{regroup, split_with};
