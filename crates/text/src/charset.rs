//! Converts to UTF-8 from the encoding that a byte order mark or the user names.

use std::io::{self, Cursor, Read};
use std::str::FromStr;

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};

use crate::error::invalid_data;
use crate::head::{Source, put_back, read_head};
use crate::text::MARK;

/// Bytes converted at once.
const CHUNK_BYTES: usize = 64 << 10;
const UTF_32_MARKS: [&[u8]; 2] = [b"\xff\xfe\0\0", b"\0\0\xfe\xff"];

/// The character encoding of the input.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Charset {
    /// The encoding that a byte order mark names, or else UTF-8.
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
/// length of the mark. With `has_flag`, a refusal may advise `--encoding`.
pub(crate) fn decoded(
    mut source: Source<'_>,
    charset: Charset,
    has_flag: bool,
) -> io::Result<(Source<'_>, Option<u64>)> {
    if charset == Charset::Bytes {
        return Ok((source, Some(0)));
    }
    let is_part_of_mark = |head: &[u8]| {
        let mut marks = UTF_32_MARKS.into_iter().chain([MARK.as_bytes()]);
        marks.any(|it| it.len() > head.len() && it.starts_with(head))
    };
    let head =
        read_head(&mut source, |head| is_part_of_mark(head) || head.len() == 1 && head != b"\n")?;
    if UTF_32_MARKS.iter().any(|mark| head.starts_with(mark)) {
        return Err(invalid_data("the input is UTF-32: save it as UTF-8 or UTF-16"));
    }
    let (encoding, mark) = match (charset, Encoding::for_bom(&head)) {
        (Charset::Named(named), Some((marked, len))) if marked == named => (named, len),
        (Charset::Named(named), _) => (named, 0),
        (_, Some(marked)) => marked,
        // UTF-16 without a mark would pass as UTF-8, with a zero in every character.
        _ if let [0, b'\t'..=b'~', ..] | [b'\t'..=b'~', 0, ..] = head[..] => {
            let name = if head[0] == 0 { "utf-16be" } else { "utf-16le" };
            let mut why =
                format!("the input begins like {name} without a byte order mark: save it as UTF-8");
            if has_flag {
                why += &format!(", or give --encoding {name} or --encoding utf-8");
            }
            return Err(invalid_data(why));
        }
        _ => (UTF_8, 0),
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
