//! The text of a file or pipe.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use crate::charset::{Charset, decoded};
use crate::compressed::{checked, decompressed};
use crate::error::invalid_data;
use crate::head::Source;

/// A byte order mark. Where files were joined, it also begins later lines.
pub(crate) const MARK: &str = "\u{feff}";
/// The longest text that [`read_to_string`] accepts.
const STRING_BYTES_MAX: u64 = 256 << 20;

/// Reads a source decompressed, converted to UTF-8 and without its byte order mark. Input that
/// needs no conversion is not validated. Line ends are unchanged.
pub struct Text<'a> {
    content: Source<'a>,
    is_compressed: bool,
    start: Option<u64>,
}

impl<'a> Text<'a> {
    /// Reads the first bytes to find the compression and the byte order mark.
    ///
    /// # Errors
    /// Those of the source; `InvalidData` for a known format that is not text.
    pub fn new(source: impl Read + Send + 'a, charset: Charset) -> io::Result<Self> {
        let (content, is_compressed) = decompressed(Box::new(source))?;
        let content = if is_compressed { checked(content)? } else { content };
        let (content, mark) = decoded(content, charset, true)?;
        Ok(Self { content, is_compressed, start: mark.filter(|_| !is_compressed) })
    }

    /// Only decompresses: the content of a compressed source need not be text.
    ///
    /// # Errors
    /// As [`Text::new`].
    pub fn of_any_content(source: impl Read + Send + 'a) -> io::Result<Self> {
        let (content, is_compressed) = decompressed(Box::new(source))?;
        Ok(Self { content, is_compressed, start: (!is_compressed).then_some(0) })
    }

    /// Whether the source is compressed.
    #[must_use]
    pub fn is_compressed(&self) -> bool {
        self.is_compressed
    }

    /// The offset from which the bytes of the source are the text, so that a reader may seek.
    /// `None` if they are converted.
    #[must_use]
    pub fn start(&self) -> Option<u64> {
        self.start
    }
}

impl Read for Text<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.content.read(buffer)
    }
}

/// Reads a whole file, as [`read_to_string`].
///
/// # Errors
/// As [`read_to_string`].
pub fn read_file(path: &Path) -> io::Result<String> {
    read_to_string(File::open(path)?)
}

/// As [`read_file`], but replaces what is not UTF-8. For keys, whose comments may have any encoding.
///
/// # Errors
/// Those of the file; `InvalidData` for invalid UTF-16.
pub fn read_file_lossy(path: &Path) -> io::Result<String> {
    Ok(plain_lines(&String::from_utf8_lossy(&read_bytes(File::open(path)?)?)))
}

/// Reads the first line of a file, such as a password, if that has at most `bytes_max` bytes.
///
/// # Errors
/// As [`read_to_string`].
pub fn read_first_line(path: &Path, bytes_max: usize) -> io::Result<String> {
    // UTF-16 takes up to twice the bytes.
    let text = read_to_string(File::open(path)?.take(4 * bytes_max as u64))?;
    Ok(text.lines().next().unwrap_or_default().to_owned())
}

/// Reads all text of a source in UTF-8, or in UTF-16 with its mark. Lines end with LF in the
/// result, and begin with no byte order mark.
///
/// # Errors
/// Those of the source; `InvalidData`, with the line, for another encoding.
pub fn read_to_string(source: impl Read + Send) -> io::Result<String> {
    let text = String::from_utf8(read_bytes(source)?).map_err(|error| {
        let (before, rest) = error.as_bytes().split_at(error.utf8_error().valid_up_to());
        let line = before.split(|byte| *byte == b'\n').count();
        let byte = rest[..1].escape_ascii();
        invalid_data(format!("line {line} is not UTF-8 (byte {byte}): save the text as UTF-8"))
    })?;
    Ok(plain_lines(&text))
}

fn read_bytes(source: impl Read + Send) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    decoded(Box::new(source), Charset::Detect, false)?
        .0
        .take(STRING_BYTES_MAX + 1)
        .read_to_end(&mut bytes)?;
    if bytes.len() as u64 > STRING_BYTES_MAX {
        return Err(invalid_data(format!("the text is longer than {STRING_BYTES_MAX} bytes")));
    }
    Ok(bytes)
}

fn plain_lines(text: &str) -> String {
    let line_end = if text.contains('\n') { "\r\n" } else { "\r" };
    text.replace(line_end, "\n").replace(&format!("\n{MARK}"), "\n")
}

#[cfg(test)]
mod tests;
