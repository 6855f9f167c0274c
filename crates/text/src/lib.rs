//! Reads the text of users' files and pipes, as editors, Windows and spreadsheets save it.
//!
//! ```text
//!  bytes ─> decompress ─> decode to UTF-8 ─> Text ─┬─> read_to_string   settings, transactions
//!                                                  ├─> Lines            messages, passwords
//!                                                  └─> RecordReader     CSV, TSV, JSON
//! ```
//!
//! Compression and UTF-16 are recognized by the first bytes, not by a name. No step waits for more
//! input than it needs, so a line from a pipe is returned as soon as it is complete.
//!
//! [`quantity`], [`print`](mod@print) and `finding` serve both the server and the commands.

mod binary;
mod charset;
mod compressed;
mod error;
#[cfg(feature = "finding")]
pub mod finding;
mod head;
mod lines;
pub mod print;
pub mod quantity;
pub mod record;
mod signature;
mod text;

pub use binary::{Decode, escaped, from_base64, from_hex};
pub use charset::Charset;
pub use error::TextError;
pub use lines::Lines;
pub use signature::is_zlib;
pub use text::{Text, read_file, read_file_lossy, read_first_line, read_to_string};
