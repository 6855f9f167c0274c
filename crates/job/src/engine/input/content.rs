//! Opens an input file as text.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read, Seek as _, SeekFrom};
use std::path::Path;

use atoll_fs::objects::SeekRead;
use atoll_text::Text;

use super::InputFile;
use super::records::RecordLines;
use crate::JobError;
use crate::engine::options::InputOptions;

/// The longest line that a job accepts.
pub const LINE_BYTES_MAX: usize = 16 << 20;

/// The text of an input file.
pub(crate) enum Content {
    /// The bytes of the file from this offset on, which is after a byte order mark.
    Plain(Box<dyn SeekRead>, u64),
    /// Text that can only be read from its start, and so by one task.
    Converted(Box<dyn Read + Send>),
    /// Records, which also can only be read from their start.
    Records(Box<RecordLines>),
}

impl Content {
    pub(crate) fn open(
        folder: &Path,
        input: &InputFile,
        options: &InputOptions,
    ) -> Result<Self, JobError> {
        let path = input.path(folder);
        let content = if input.is_object() {
            let store = options.store(&input.name)?;
            Self::of(&|| store.open(&input.object()), input, options)
        } else {
            let file = File::open(&path).map_err(JobError::io("open", &path))?;
            Self::of(&|| Ok(Box::new(file.try_clone()?)), input, options)
        };
        content.map_err(JobError::io("read", &path))
    }

    /// The readers that `open` returns may share their position.
    fn of(
        open: &dyn Fn() -> io::Result<Box<dyn SeekRead>>,
        input: &InputFile,
        options: &InputOptions,
    ) -> io::Result<Self> {
        let mut file = open()?;
        let len = file.seek(SeekFrom::End(0))?;
        file.rewind()?;
        if len < input.len {
            let why = format!("it had {} bytes when the job was submitted, now {len}", input.len);
            return Err(io::Error::other(why));
        }
        if options.is_raw() && !input.is_always_decompressed() {
            return Ok(Self::Plain(file, 0));
        }
        let source = open()?.take(input.len);
        let text = match options.is_raw() {
            true => Text::of_any_content(source),
            false => Text::new(source, options.charset),
        };
        let text = text.map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData if !options.has_records() && !options.is_raw() => {
                let other = "a command that reads this format needs --encoding bytes";
                io::Error::other(format!("{error}; {other}"))
            }
            _ => error,
        })?;
        if input.is_compressed() && !text.is_compressed() && input.len > 0 {
            return Err(io::Error::other("its name says that it is compressed, but it is not"));
        }
        if options.has_records() {
            let is_plain = text.start().is_some();
            // An empty file has no header.
            let mut bytes = BufReader::new(text).bytes();
            if bytes
                .find(|it| !it.as_ref().is_ok_and(u8::is_ascii_whitespace))
                .transpose()?
                .is_none()
            {
                return Ok(Self::Converted(Box::new(io::empty())));
            }
            let end = if is_plain { end_of_line(&mut file, input.len)? } else { input.len };
            file.rewind()?;
            return Ok(Self::Records(Box::new(RecordLines::new(file.take(end), input, options)?)));
        }
        Ok(match text.start() {
            Some(start) => Self::Plain(file, start),
            None => Self::Converted(Box::new(text)),
        })
    }

    /// Whether the file can't be cut into ranges. The task that reads it reports errors.
    pub(crate) fn is_whole(folder: &Path, input: &InputFile, options: &InputOptions) -> bool {
        matches!(Self::open(folder, input, options), Ok(Self::Converted(_) | Self::Records(_)))
    }

    /// All lines that start within the first `len` bytes of the file.
    pub(crate) fn into_reader(self, len: u64) -> io::Result<Box<dyn Read + Send>> {
        match self {
            Self::Converted(text) => Ok(text),
            Self::Records(lines) => Ok(lines),
            Self::Plain(mut file, start) => {
                let end = end_of_line(&mut file, len)?;
                file.seek(SeekFrom::Start(start))?;
                Ok(Box::new(file.take(end.saturating_sub(start))))
            }
        }
    }
}

/// The end of the line that has the last of the first `len` bytes.
fn end_of_line(file: &mut Box<dyn SeekRead>, len: u64) -> io::Result<u64> {
    let Some(last) = len.checked_sub(1) else { return Ok(0) };
    file.seek(SeekFrom::Start(last))?;
    Ok(last + BufReader::new(file.take(LINE_BYTES_MAX as u64)).skip_until(b'\n')? as u64)
}
