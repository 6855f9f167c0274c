//! Recognizes compression by the first bytes, and decompresses.

use std::io::{self, BufRead, BufReader, Read};

use bzip2::bufread::MultiBzDecoder;
use flate2::bufread::GzDecoder;
use lzma_rust2::XzReader;
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

use crate::error::invalid_data;
use crate::head::{Source, put_back, read_head};

/// Memory for xz: a dictionary of 128 MiB, which is also the limit for a window of zstd.
const XZ_KIB_MAX: u32 = 129 << 10;

#[derive(Clone, Copy)]
enum Format {
    Gzip,
    Zstd,
    Bzip2,
    Xz,
    /// Not text, and not supported.
    Other(&'static str),
}

/// The first bytes of each format; `?` stands for a digit.
const SIGNATURES: &[(&[u8], Format)] = &[
    (b"\x1f\x8b\x08", Format::Gzip),
    (b"\x28\xb5\x2f\xfd", Format::Zstd),
    // A skippable frame, as pzstd writes it.
    (b"\x50\x2a\x4d\x18", Format::Zstd),
    (b"BZh?1AY&SY", Format::Bzip2),
    // No blocks.
    (b"BZh?\x17\x72\x45\x38\x50\x90", Format::Bzip2),
    (b"\xfd7zXZ\0", Format::Xz),
    (b"PK\x03\x04", Format::Other("a zip archive or a workbook")),
    (b"\xd0\xcf\x11\xe0\xa1\xb1", Format::Other("a Microsoft Office document")),
    (b"7z\xbc\xaf\x27\x1c", Format::Other("a 7z archive")),
    (b"\x04\x22\x4d\x18", Format::Other("compressed with lz4")),
    (b"\xff\x06\0\0sNaPpY", Format::Other("compressed with snappy")),
    (b"\x1f\x9d\x90", Format::Other("compressed with compress")),
    (b"PAR1\x15", Format::Other("a Parquet file")),
    (b"Obj\x01", Format::Other("an Avro file")),
];

/// Returns the content of `source`, and whether it was compressed.
pub(crate) fn decompressed(mut source: Source<'_>) -> io::Result<(Source<'_>, bool)> {
    let agrees = |head: &[u8], signature: &[u8]| {
        let mut pairs = head.iter().zip(signature);
        pairs.all(
            |(byte, wanted)| if *wanted == b'?' { byte.is_ascii_digit() } else { byte == wanted },
        )
    };
    let head = read_head(&mut source, |head| {
        SIGNATURES.iter().any(|(bytes, _)| head.len() < bytes.len() && agrees(head, bytes))
    })?;
    let found =
        SIGNATURES.iter().find(|(bytes, _)| head.len() >= bytes.len() && agrees(&head, bytes));
    let source = put_back(head, source);
    let Some((_, format)) = found else { return Ok((source, false)) };
    let source = BufReader::new(source);
    let content: Source<'_> = match format {
        Format::Gzip => Box::new(GzipMembers(Some(GzDecoder::new(source)))),
        Format::Zstd => Box::new(ZstdFrames { source, frame: FrameDecoder::new() }),
        Format::Bzip2 => Box::new(MultiBzDecoder::new(source)),
        Format::Xz => Box::new(XzReader::new_mem_limit(source, true, XZ_KIB_MAX)),
        Format::Other(what) => {
            return Err(invalid_data(format!(
                "the input is {what}: convert it to text, plain or compressed with gzip, zstd, \
                 bzip2 or xz"
            )));
        }
    };
    Ok((content, true))
}

/// Reads all members of a gzip file. Zeros may follow them, as tapes and `dd` add.
struct GzipMembers<R>(Option<GzDecoder<R>>);

impl<R: BufRead> Read for GzipMembers<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(member) = &mut self.0 {
            let len = member.read(buffer)?;
            if len > 0 || buffer.is_empty() {
                return Ok(len);
            }
            let has_more = skip_zeros(member.get_mut())?;
            self.0 = self.0.take().filter(|_| has_more).map(|it| GzDecoder::new(it.into_inner()));
        }
        Ok(0)
    }
}

/// False if only zeros were left.
fn skip_zeros(source: &mut impl BufRead) -> io::Result<bool> {
    loop {
        let bytes = source.fill_buf()?;
        match bytes.iter().take_while(|byte| **byte == 0).count() {
            0 => return Ok(!bytes.is_empty()),
            zeros => source.consume(zeros),
        }
    }
}

/// Reads all frames of a zstd file (RFC 8878) and verifies their checksums.
struct ZstdFrames<R> {
    source: R,
    frame: FrameDecoder,
}

impl<R: BufRead> ZstdFrames<R> {
    /// Moves from a finished frame to the next one. False at the end of the file.
    fn next_frame(&mut self) -> io::Result<bool> {
        let expected = self.frame.get_checksum_from_data();
        if expected.is_some() && expected != self.frame.get_calculated_checksum() {
            return Err(io::Error::other("a zstd frame has a wrong checksum"));
        }
        while !self.source.fill_buf()?.is_empty() {
            let length = match self.frame.reset(&mut self.source) {
                Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                    length,
                    ..
                })) => length.into(),
                started => return started.map(|()| true).map_err(io::Error::other),
            };
            if io::copy(&mut (&mut self.source).take(length), &mut io::sink())? < length {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(false)
    }
}

impl<R: BufRead> Read for ZstdFrames<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.frame.can_collect() == 0 {
            if self.frame.is_finished() && !self.next_frame()? {
                return Ok(0);
            }
            let one_block = BlockDecodingStrategy::UptoBlocks(1);
            self.frame.decode_blocks(&mut self.source, one_block).map_err(io::Error::other)?;
        }
        self.frame.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_compressed_files() {
        use std::io::Write as _;
        let text = b"one line\nand one more line\n";
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), Default::default());
        gzip.write_all(text).unwrap();
        let level = ruzstd::encoding::CompressionLevel::Fastest;
        let samples = [gzip.finish().unwrap(), ruzstd::encoding::compress_to_vec(&text[..], level)];
        // Two frames each, since Atoll's own code goes from one frame to the next.
        atoll_fuzz::check_from(samples.map(|frame| frame.repeat(2)), |bytes| {
            let text = crate::Text::new(&bytes[..], crate::Charset::Bytes)?;
            io::copy(&mut text.take(1 << 16), &mut io::sink())
        });
    }
}
