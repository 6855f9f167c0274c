//! Reads the text of users' files and pipes, as editors, Windows and spreadsheets save it.
//!
//! ```text
//!  bytes ─┬─> decode to UTF-8 ─> read_to_string                   settings, passwords, transactions
//!         └─> decompress ─> decode ─> Text ─┬─> Lines             messages
//!                                           └─> RecordReader      CSV, TSV, JSON
//! ```
//!
//! Compression and a byte order mark are recognized by the first bytes, not by a name. No step waits for more
//! input than it needs, so a line from a pipe is returned as soon as it is complete.
//!
//! [`quantity`], [`print`](mod@print) and `finding` serve both the server and the commands.

mod binary;
mod charset;
mod compressed;
mod date;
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
pub use date::parse_rfc3339;
pub use error::TextError;
pub use lines::Lines;
pub use text::{Text, read_file, read_file_lossy, read_first_line, read_to_string};
