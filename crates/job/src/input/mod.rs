//! The input of map tasks: finding files, splitting them, and reading whole lines.

mod compressed;
mod files;
mod lines;
mod split;

pub(crate) use compressed::decompressed;
pub use files::{InputFile, expand};
pub use lines::LINE_BYTES_MAX;
pub(crate) use lines::{LineReader, Lines, PADDING};
pub use split::{ShardRange, Split, SplitRange, SplitSize, split};
