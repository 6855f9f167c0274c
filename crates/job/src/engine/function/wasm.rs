//! Map and reduce functions in WebAssembly. `docs/mapreduce.md` describes the interface.

#[cfg_attr(not(feature = "wasm"), path = "wasm/disabled.rs")]
mod runtime;
// The gates test with all features, and would otherwise never run the test in this file.
#[cfg(all(test, feature = "wasm"))]
#[expect(dead_code, reason = "only its test uses it")]
mod disabled;

use bytes::Bytes;

pub(crate) use runtime::Module;

use crate::JobError;
use crate::engine::input::LineReader;
use crate::engine::merge::Merge;
use crate::engine::output::Output;
use crate::engine::progress::Progress;

/// Input per call, unless one line or pair is longer.
const CALL_BYTES: usize = 64 << 10;

/// Calls the module's function with a block of input.
pub(crate) type Call<'a> = dyn FnMut(&[u8]) -> Result<(), JobError> + 'a;
/// Receives a pair that the module emitted.
pub(crate) type Sink<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), JobError> + 'a;

impl Module {
    /// Compiles `name` if that is the name of a module and not a command.
    pub(super) fn named(
        name: &str,
        function: &'static str,
        files: &[(String, Bytes)],
    ) -> Result<Option<Self>, JobError> {
        if name.contains(' ') || !(name.ends_with(".wasm") || name.ends_with(".wat")) {
            return Ok(None);
        }
        let missing = || JobError::Refused(format!("{name} is not a file in or below this folder"));
        let (_, code) = files.iter().find(|(file, _)| file == name).ok_or_else(missing)?;
        Self::new(name, function, code).map(Some)
    }

    /// Passes whole lines, each with its newline.
    pub(super) fn map(
        &self,
        reader: &mut LineReader<'_>,
        progress: &Progress,
        sink: &mut Sink<'_>,
    ) -> Result<(), JobError> {
        self.run(progress, sink, |call| {
            while let Some(lines) = reader.next()? {
                let mut text = lines.text();
                while !text.is_empty() {
                    let from = CALL_BYTES.min(text.len()) - 1;
                    let Some(at) = memchr::memchr(b'\n', &text[from..]) else {
                        call(&[text, b"\n"].concat())?;
                        break;
                    };
                    let (block, rest) = text.split_at(from + at + 1);
                    call(block)?;
                    text = rest;
                }
            }
            Ok(())
        })
    }

    /// Passes sorted pairs. A key may continue in the next call.
    pub(super) fn reduce(
        &self,
        pairs: &mut Merge<'_>,
        progress: &Progress,
        out: &mut Output,
    ) -> Result<(), JobError> {
        self.run(progress, &mut |key, value| out.pair(key, value), |call| {
            let mut block = Vec::new();
            while let Some((key, value)) = pairs.next_pair()? {
                encode_pair(key, value.unwrap_or_default(), &mut block);
                if block.len() >= CALL_BYTES {
                    call(&block)?;
                    block.clear();
                }
            }
            if block.is_empty() { Ok(()) } else { call(&block) }
        })
    }
}

pub(crate) fn encode_pair(key: &[u8], value: &[u8], block: &mut Vec<u8>) {
    block.extend_from_slice(&(key.len() as u32).to_le_bytes());
    block.extend_from_slice(&(value.len() as u32).to_le_bytes());
    block.extend_from_slice(key);
    block.extend_from_slice(value);
}
