//! Recognizes compressed files, and files that are not text, by their first bytes.

use std::io;

use flate2::bufread::ZlibDecoder;
use infer::MatcherType::{Archive, Book, Doc, Image};

use self::Signature::Other;
use crate::head::{Source, put_back, read_head};

/// The length of a tar header, which is the most that is needed to recognize a file.
const HEAD_BYTES: usize = 512;

/// What a file is, if it is not plain text.
#[derive(Clone, Copy)]
pub(crate) enum Signature {
    Gzip,
    /// Hadoop's default codec, which names its files `.deflate`.
    Zlib,
    Zstd,
    Bzip2,
    Xz,
    /// A format that is not read, and the remedy.
    Other(&'static str, &'static str),
    /// The same for a format that `infer` knows, by its usual extension.
    Binary(&'static str),
}

const DECOMPRESS: &str = "decompress it, or use gzip, zstd, bzip2 or xz";
const SAVE: &str = "save its rows as CSV with a header, or as JSON Lines";

const ARROW: Signature = Other("an Arrow or Feather file", SAVE);
const PICKLE: Signature = Other("a pickle of Python", SAVE);
const HADOOP_BLOCKS: Signature = Other(
    "compressed with Hadoop's snappy, lz4 or lzo",
    "convert it with `hadoop fs -text`, or write it with gzip",
);

/// The first bytes of the formats that are read, and of those that `infer` misses; `?` stands for a digit.
const STARTS: &[(&[u8], Signature)] = &[
    (b"\x1f\x8b\x08", Signature::Gzip),
    (b"\x28\xb5\x2f\xfd", Signature::Zstd),
    // A skippable frame, as pzstd writes it.
    (b"\x50\x2a\x4d\x18", Signature::Zstd),
    (b"BZh?1AY&SY", Signature::Bzip2),
    // No blocks.
    (b"BZh?\x17\x72\x45\x38\x50\x90", Signature::Bzip2),
    (b"\xfd7zXZ\0", Signature::Xz),
    (b"\x04\x22\x4d\x18", Other("compressed with lz4", DECOMPRESS)),
    (b"\x1f\x9d\x90", Other("compressed with compress", DECOMPRESS)),
    (b"\xff\x06\0\0sNaPpY", Other("compressed with snappy", DECOMPRESS)),
    (b"\x89LZO\0", Other("compressed with lzop", DECOMPRESS)),
    (b"]\0\0\x80\0", Other("compressed with lzma", DECOMPRESS)),
    (b"PAR1\x15", Other("a Parquet file", SAVE)),
    (b"Obj\x01", Other("an Avro file", SAVE)),
    (b"ARROW1\0\0", ARROW),
    (b"\xff\xff\xff\xff", ARROW),
    (b"SEQ\x06", Other("a SequenceFile of Hadoop", "convert it with `hadoop fs -text`")),
    (b"RCF\x01", Other("an RCFile of Hive", SAVE)),
    (b"\x80\x04\x95", PICKLE),
    (b"\x80\x05\x95", PICKLE),
    (b"\x93NUMPY", Other("an array of NumPy", SAVE)),
    (b"\x89HDF\r", Other("an HDF5 file", SAVE)),
    (b"<stata_dta>", Other("a Stata file", SAVE)),
];

/// First bytes with which a text may begin too. They count only if a zero byte follows.
const WORDS: &[(&[u8], Signature)] = &[(b"ORC", Other("an ORC file", SAVE)), (b"FEA1", ARROW)];

impl Signature {
    /// Looks at the first bytes of `source`, and returns it unchanged. Does not wait for more than
    /// the first line, or the start of a JSON value.
    pub(crate) fn read(mut source: Source<'_>) -> io::Result<(Source<'_>, Option<Self>)> {
        let needs_more = |head: &[u8]| {
            let may_be_record = head.contains(&b'\n') || matches!(head, [b'{' | b'[', ..]);
            head.len() < HEAD_BYTES && !may_be_record && Self::of(head).is_none()
        };
        let head = read_head(&mut source, needs_more)?;
        if !needs_more(&head) {
            let found = Self::of(&head);
            return Ok((put_back(head, source), found));
        }
        // The source has ended. Four zeros are Hadoop's file without blocks.
        let found = (head == [0; 4]).then_some(HADOOP_BLOCKS);
        Ok((put_back(head, Box::new(io::empty())), found))
    }

    fn of(head: &[u8]) -> Option<Self> {
        // A tar archive begins with the name of a file, which may look like anything.
        if head.contains(&0) && infer::archive::is_tar(head) {
            return Some(Self::Binary("tar"));
        }
        let fits = |(byte, wanted): (&u8, &u8)| match wanted {
            b'?' => byte.is_ascii_digit(),
            _ => byte == wanted,
        };
        let starts_with =
            |start: &[u8]| head.len() >= start.len() && head.iter().zip(start).all(fits);
        let words = WORDS.iter().filter(|_| head.contains(&0));
        match STARTS.iter().chain(words).find(|(start, _)| starts_with(start)) {
            Some((_, found)) => Some(*found),
            None if is_zlib(head) => Some(Self::Zlib),
            None if is_hadoop_block(head) => Some(HADOOP_BLOCKS),
            // Some of its signatures are a few letters, with which a text may begin too.
            None if !head.contains(&0) && !infer::archive::is_zip(head) => None,
            None => infer::get(head)
                .filter(|it| matches!(it.matcher_type(), Archive | Book | Doc | Image))
                .map(|it| Self::Binary(it.extension())),
        }
    }
}

/// Whether a file that begins with `head` is compressed with zlib.
///
/// The two bytes of the header (RFC 1950) may also begin a text, such as `x^2`, in any encoding.
fn is_zlib(head: &[u8]) -> bool {
    if !matches!(head, [0x78, 0x01 | 0x5e | 0x9c | 0xda, ..]) {
        return false;
    }
    let is_utf8 = !std::str::from_utf8(head).is_err_and(|error| error.error_len().is_some());
    let has_controls = head.iter().any(|byte| *byte < b' ' && !byte.is_ascii_whitespace());
    let is_whole_stream = || io::copy(&mut ZlibDecoder::new(head), &mut io::sink()).is_ok();
    head.contains(&0) || !is_utf8 && (has_controls || is_whole_stream())
}

/// Hadoop's block codecs have no signature. A file begins with the length of a block, by default at
/// most 256 KiB, and with its compressed length. A text in UTF-16 does not fit, since its first
/// character is not below a tab.
fn is_hadoop_block(head: &[u8]) -> bool {
    let [0, a @ 0..=8, b, c, 0, d, e, f, ..] = *head else { return false };
    let (len, compressed) = (u32::from_be_bytes([0, a, b, c]), u32::from_be_bytes([0, d, e, f]));
    let is_utf32 = len == 0xfeff && compressed < 0x100;
    len > 0 && !is_utf32 && (1..=len + len / 6 + 32).contains(&compressed)
}
