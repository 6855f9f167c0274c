//! Decompresses input files according to their extension.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};

use flate2::bufread::MultiGzDecoder;
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

const GZIP: &str = ".gz";
const ZSTD: &str = ".zst";
/// Goes before a file's own frames: the decoder limits the window only from its second frame on.
const EMPTY_FRAME: &[u8] = b"\x28\xb5\x2f\xfd\x00\x00\x01\x00\x00";

pub(super) fn is_compressed(name: &str) -> bool {
    name.ends_with(GZIP) || name.ends_with(ZSTD)
}

/// Returns a reader of a file's content, decompressed if necessary.
pub(crate) fn decompressed(name: &str, file: File) -> Box<dyn Read + Send> {
    let file = BufReader::new(file);
    if name.ends_with(GZIP) {
        Box::new(MultiGzDecoder::new(file))
    } else if name.ends_with(ZSTD) {
        Box::new(ZstdFrames { source: EMPTY_FRAME.chain(file), frame: FrameDecoder::new() })
    } else {
        Box::new(file)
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
