use super::*;
use crate::Lines;

/// `a\nb\n`, by gzip, zstd, bzip2, xz and zlib.
const COMPRESSED: [&[u8]; 5] = [
    b"\x1f\x8b\x08\x00\x00\x00\x00\x00\x00\x03\x4b\xe4\x4a\xe2\x02\x00\x97\x2a\x57\x18\x04\x00\
      \x00\x00",
    b"\x28\xb5\x2f\xfd\x04\x58\x21\x00\x00\x61\x0a\x62\x0a\x25\x50\xb3\x23",
    b"\x42\x5a\x68\x39\x31\x41\x59\x26\x53\x59\x3c\x85\x41\x12\x00\x00\x01\x41\x00\x00\x10\x30\
      \x00\x20\x00\x30\xcc\x0c\x7a\x82\x71\x77\x24\x53\x85\x09\x03\xc8\x54\x11\x20",
    b"\xfd\x37\x7a\x58\x5a\x00\x00\x04\xe6\xd6\xb4\x46\x02\x00\x21\x01\x16\x00\x00\x00\x74\x2f\
      \xe5\xa3\x01\x00\x03\x61\x0a\x62\x0a\x00\x44\x8e\x2c\xb5\xad\xa0\xcd\xac\x00\x01\x1c\x04\
      \x6f\x2c\x9c\xc1\x1f\xb6\xf3\x7d\x01\x00\x00\x00\x00\x04\x59\x5a",
    b"\x78\x9c\x4b\xe4\x4a\xe2\x02\x00\x02\x74\x00\xd8",
];

/// Returns one byte at a time, like a slow pipe.
struct Slow<'a>(&'a [u8]);

impl Read for Slow<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        (&mut self.0).take(1).read(buffer)
    }
}

/// A pipe whose writer is still running.
struct Blocked;

impl Read for Blocked {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::ErrorKind::WouldBlock.into())
    }
}

fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(bytes).collect()
}

fn lines(bytes: &[u8], charset: Charset) -> Vec<Vec<u8>> {
    let mut lines = Lines::new(Slow(bytes), charset).unwrap();
    std::iter::from_fn(|| lines.next_line().unwrap()).collect()
}

#[test]
fn marks_encodings_and_line_ends_give_the_same_text() {
    for end in ["\n", "\r\n", "\r"] {
        let text = "ab\n\nZoë 😀\n".replace('\n', end);
        let marked = format!("\u{feff}{text}");
        let (little, big) = (utf16(&marked, u16::to_le_bytes), utf16(&marked, u16::to_be_bytes));
        let expected = ["ab", "", "Zoë 😀"].map(str::as_bytes);
        assert_eq!(lines(&utf16(&text, u16::to_le_bytes), "utf-16le".parse().unwrap()), expected);
        for bytes in [text.into_bytes(), marked.into_bytes(), little, big] {
            assert_eq!(read_to_string(Slow(&bytes)).unwrap(), "ab\n\nZoë 😀\n");
            assert_eq!(lines(&bytes, Charset::Detect), expected);
        }
    }
    assert_eq!(lines(b"\xef\xbb\xbfa\r\n\xff", Charset::Bytes), [&b"\xef\xbb\xbfa\r"[..], b"\xff"]);
    assert_eq!(lines(b"a\rb\n\xff", Charset::Detect), [&b"a\rb"[..], b"\xff"]);
    assert_eq!(lines(b"\x80", "windows-1252".parse().unwrap()), ["€".as_bytes()]);
    assert_eq!(lines(b"a\0b\0c\0\n", "utf-8".parse().unwrap()), [b"a\0b\0c\0"]);
}

/// Reads a source as `import` does.
fn read_text(source: impl Read + Send) -> io::Result<String> {
    read_to_string(Text::new(source, Charset::Detect)?)
}

#[test]
fn a_line_from_a_pipe_is_returned_at_once() {
    for text in ["\n", "a\n", "B\n", "BZh\n", "P\r\n"] {
        let mut lines = Lines::new(text.as_bytes().chain(Blocked), Charset::Detect).unwrap();
        assert_eq!(lines.next_line().unwrap().unwrap(), text.trim_end().as_bytes());
        assert!(!lines.has_line_ready());
    }
}

#[test]
fn compressed_input_is_read_whole_or_fails() {
    for good in COMPRESSED {
        assert_eq!(read_text(Slow(&good.repeat(2))).unwrap(), "a\nb\na\nb\n");
        for len in 10.min(good.len() / 2)..good.len() {
            assert!(read_text(&good[..len]).is_err(), "{len} bytes of {good:x?}");
        }
    }
    let [gzip, zstd, ..] = COMPRESSED;
    assert!(read_text(gzip.chain(&b"\0\0more"[..])).is_err());
    let with_window = |exponent: u8| [&zstd[..5], &[(exponent - 10) << 3], &zstd[6..]].concat();
    assert_eq!(read_text(&with_window(27)[..]).unwrap(), "a\nb\n");
    assert!(read_text(&with_window(28)[..]).is_err());
}

#[test]
fn other_input_is_refused_with_the_cause() {
    for (bytes, cause) in [
        (&b"a\nM\xfcller"[..], "line 2 is not UTF-8 (byte \\xfc)"),
        (b"\xff\xfea\0\n\0\0\xd8", "line 2 is not valid UTF-16LE"),
        (b"\xff\xfe\0\0a\0\0\0", "UTF-32"),
        (b"a\0b\0\n\0", "--encoding utf-16le"),
        (b"\0a\0b\0\n", "--encoding utf-16be"),
        (b"PK\x03\x04\x14\0..", "a zip file"),
    ] {
        let error = read_text(Slow(bytes)).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
    let mut endless = Lines::new(io::repeat(b'x'), Charset::Detect).unwrap();
    let error = endless.next_line().unwrap_err().to_string();
    assert_eq!(error, "line 1 is longer than 16777216 bytes");
}

fn gzip(content: &[u8]) -> Vec<u8> {
    let (mut encoder, mut bytes) = (flate2::read::GzEncoder::new(content, <_>::default()), vec![]);
    encoder.read_to_end(&mut bytes).unwrap();
    bytes
}

#[test]
fn archives_and_binary_tables_are_refused_also_when_compressed() {
    let mut tar = [0; 1024];
    tar[..4].copy_from_slice(b"name");
    tar[257..262].copy_from_slice(b"ustar");
    for (bytes, cause) in [
        (&tar[..], "a tar file, not text: unpack it"),
        (b"ORC\x11\0\0\n\x06", "an ORC file: save its rows as CSV"),
        (b"ARROW1\0\0\xff\xff\xff\xff", "Feather"),
        (b"\xff\xff\xff\xff\x88\x03\0\0", "Arrow"),
        (b"PAR1\x15\0", "Parquet"),
        (b"SEQ\x06\x19org.apache", "hadoop fs -text"),
        (b"\0\0\0\x04\0\0\0\x06\x04\x0ca\nb\n", "Hadoop's snappy"),
        (b"\0\x03\x55\x2e\0\x01\x4c\x28\xae\xaa", "Hadoop's snappy"),
        (b"\0\0\0\0", "Hadoop's snappy"),
        (b"SQLite format 3\0\x10\0", "a sqlite file"),
        (b"\x80\x05\x95\xee\x04\0", "pickle"),
    ] {
        for bytes in [bytes.to_vec(), gzip(bytes)] {
            let error = read_text(Slow(&bytes)).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
    let twice = read_text(&gzip(COMPRESSED[0])[..]).unwrap_err().to_string();
    assert!(twice.contains("compressed twice"), "{twice}");
}

#[test]
fn text_that_begins_like_another_format_is_text() {
    let mustard = [&[b'x'; 256][..], b"mustard"].concat();
    let hole = [&[0; 600][..], b"after a truncation"].concat();
    let like_zlib = [&b"x^2 + 1"[..], b"x^2;Gr\xf6\xdfe", "x\u{698}".as_bytes()];
    for text in like_zlib.into_iter().chain([
        &b"ORCID;M\xfcller"[..],
        b"SEQ 1",
        b"BZh9",
        b"%PDF is a format",
        &hole,
        &mustard,
    ]) {
        assert_eq!(lines(text, Charset::Detect), [text]);
    }
}
