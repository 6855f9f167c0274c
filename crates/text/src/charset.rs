//! Detects the character encoding, and converts to UTF-8.

use std::io::{self, Cursor, Read};
use std::str::FromStr;

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8, UTF_16BE, UTF_16LE};

use crate::error::invalid_data;
use crate::head::{Source, put_back, read_head};

/// Bytes converted at once.
const CHUNK_BYTES: usize = 64 << 10;
const UTF_32_MARKS: [&[u8]; 2] = [b"\xff\xfe\0\0", b"\0\0\xfe\xff"];

/// The character encoding of the input.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Charset {
    /// UTF-8 or UTF-16, detected from the first bytes.
    #[default]
    Detect,
    /// Raw bytes, neither decoded nor validated.
    Bytes,
    /// An explicit encoding.
    Named(&'static Encoding),
}

impl FromStr for Charset {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        match (name.eq_ignore_ascii_case("bytes"), Encoding::for_label(name.as_bytes())) {
            (true, _) => Ok(Self::Bytes),
            (_, Some(encoding)) => Ok(Self::Named(encoding)),
            _ => {
                Err("expected bytes, utf-8, utf-16le, windows-1252, windows-1251, shift_jis, gbk \
                     or another WHATWG encoding label"
                    .to_owned())
            }
        }
    }
}

/// Returns `source` as UTF-8 without a byte order mark and, if that needs no conversion, the
/// length of the mark.
pub(crate) fn decoded(
    mut source: Source<'_>,
    charset: Charset,
) -> io::Result<(Source<'_>, Option<u64>)> {
    if charset == Charset::Bytes {
        return Ok((source, Some(0)));
    }
    let head = read_head(&mut source, |head| match head {
        [b'\n'] => false,
        // In UTF-16LE the zero of the first newline is still to come.
        [1..=255, 0, 1..=255, 0, rest @ .., b'\n'] => rest.len() % 2 == 0 && !rest.contains(&b'\n'),
        [] | [_] | [0xef, 0xbb] => true,
        _ => head.len() < 4 && (head.contains(&0) || head[0] == 0xff),
    })?;
    if UTF_32_MARKS.iter().any(|mark| head.starts_with(mark)) {
        return Err(invalid_data("the input is UTF-32: save it as UTF-8 or UTF-16"));
    }
    // Fields that are separated by zeros look like UTF-16, except for their newlines.
    let fits = |newline: &[u8]| !head.contains(&b'\n') || head.chunks(2).any(|it| it == newline);
    let (encoding, mark) = match (charset, Encoding::for_bom(&head)) {
        (Charset::Named(named), Some((marked, len))) if marked == named => (named, len),
        (Charset::Named(named), _) => (named, 0),
        (_, Some(marked)) => marked,
        // Most text starts with ASCII, so in UTF-16 every second byte is zero.
        _ => match head[..] {
            [1..=255, 0, 1..=255, 0, ..] if fits(b"\n\0") => (UTF_16LE, 0),
            [0, 1..=255, 0, 1..=255, ..] if fits(b"\0\n") => (UTF_16BE, 0),
            _ => (UTF_8, 0),
        },
    };
    let mut source = put_back(head, source);
    source.read_exact(&mut [0; 3][..mark])?;
    if encoding == UTF_8 {
        return Ok((source, Some(mark as u64)));
    }
    let decoder = Some(encoding.new_decoder_without_bom_handling());
    Ok((Box::new(Converter { source, decoder, text: Cursor::default(), line: 1 }), None))
}

struct Converter<'a> {
    source: Source<'a>,
    /// `None` after the end or an error.
    decoder: Option<Decoder>,
    text: Cursor<Vec<u8>>,
    line: usize,
}

impl Read for Converter<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.text.position() == self.text.get_ref().len() as u64 {
            let Some(decoder) = &mut self.decoder else { return Ok(0) };
            let mut raw = vec![0; CHUNK_BYTES];
            let len = self.source.read(&mut raw)?;
            let wanted = decoder.max_utf8_buffer_length_without_replacement(len);
            let mut text = vec![0; wanted.expect("a chunk is small")];
            let (result, _, written) =
                decoder.decode_to_utf8_without_replacement(&raw[..len], &mut text, len == 0);
            text.truncate(written);
            self.line += text.iter().filter(|byte| **byte == b'\n').count();
            if let DecoderResult::Malformed(..) = result {
                let why = format!("line {} is not valid {}", self.line, decoder.encoding().name());
                self.decoder = None;
                return Err(invalid_data(why));
            }
            self.decoder.take_if(|_| len == 0);
            self.text = Cursor::new(text);
        }
        self.text.read(buffer)
    }
}
