//! Decompresses a source according to its first bytes.

use std::io::{self, BufRead, BufReader, Read};

use bzip2::bufread::MultiBzDecoder;
use flate2::bufread::{MultiGzDecoder, ZlibDecoder};
use lzma_rust2::XzReader;
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

use crate::error::invalid_data;
use crate::head::Source;
use crate::signature::Signature;

/// Memory for xz: a dictionary of 128 MiB, which is also the limit for a window of zstd.
const XZ_KIB_MAX: u32 = 129 << 10;

/// Returns the content of `source`, and whether it was compressed.
pub(crate) fn decompressed(source: Source<'_>) -> io::Result<(Source<'_>, bool)> {
    let (source, signature) = Signature::read(source)?;
    let Some(signature) = signature else { return Ok((source, false)) };
    let source = BufReader::new(source);
    let content: Source<'_> = match signature {
        Signature::Gzip => Box::new(MultiGzDecoder::new(source)),
        Signature::Zlib => Box::new(ZlibStreams(Some(ZlibDecoder::new(source)))),
        Signature::Zstd => Box::new(ZstdFrames { source, frame: FrameDecoder::new() }),
        Signature::Bzip2 => Box::new(MultiBzDecoder::new(source)),
        Signature::Xz => Box::new(XzReader::new_mem_limit(source, true, XZ_KIB_MAX)),
        Signature::Other(..) | Signature::Binary(_) => return Err(refusal(signature)),
    };
    Ok((content, true))
}

/// Refuses decompressed content that is a known format other than text, as that of a `.tar.gz`.
pub(crate) fn checked(content: Source<'_>) -> io::Result<Source<'_>> {
    let (content, signature) = Signature::read(content)?;
    signature.map_or(Ok(content), |signature| Err(refusal(signature)))
}

fn refusal(signature: Signature) -> io::Error {
    invalid_data(match signature {
        Signature::Other(what, remedy) => format!("the input is {what}: {remedy}"),
        Signature::Binary(kind) => {
            format!("the input is a {kind} file, not text: unpack it, or save its rows as CSV")
        }
        _ => "the input is compressed twice: decompress it once".to_owned(),
    })
}

/// Reads all zlib streams of a file. `hadoop fs -getmerge` writes one after the other.
struct ZlibStreams<R>(Option<ZlibDecoder<R>>);

impl<R: BufRead> Read for ZlibStreams<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(stream) = &mut self.0 {
            let len = stream.read(buffer)?;
            if len > 0 || buffer.is_empty() {
                return Ok(len);
            }
            let has_more = !stream.get_mut().fill_buf()?.is_empty();
            self.0 = self.0.take().filter(|_| has_more).map(|it| ZlibDecoder::new(it.into_inner()));
        }
        Ok(0)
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
        let mut zlib = flate2::write::ZlibEncoder::new(Vec::new(), Default::default());
        zlib.write_all(text).unwrap();
        let zstd = ruzstd::encoding::compress_to_vec(&text[..], level);
        let samples = [gzip.finish().unwrap(), zlib.finish().unwrap(), zstd];
        // Two frames each, since Atoll's own code goes from one frame to the next.
        atoll_fuzz::check_from(samples.map(|frame| frame.repeat(2)), |bytes| {
            let text = crate::Text::new(&bytes[..], crate::Charset::Bytes)?;
            io::copy(&mut text.take(1 << 16), &mut io::sink())
        });
    }
}
