//! Standard input: by lines for `stream publish --lines`, or as a whole.

use std::io::Read as _;

use atoll_client::Bytes;
use atoll_text::{Charset, Decode, Lines};
use clap::Args;

use super::exit::Problem;
use super::output::note;
use super::text::Encoding;

/// How lines are read.
#[derive(Args)]
pub(super) struct LineArgs {
    /// With --lines: character encoding, for example windows-1252; bytes keeps all bytes but LF
    /// [default: UTF-8, or as a byte order mark says]
    #[arg(long, value_name = "NAME", requires = "lines", conflicts_with_all = ["body", "id"])]
    encoding: Option<Charset>,
    /// With --lines: leave out blank lines
    #[arg(long, requires = "lines", conflicts_with_all = ["body", "id"])]
    skip_blank: bool,
}

/// Reads standard input.
pub(super) struct InputLines {
    lines: Lines<'static>,
    decode: Option<Decode>,
    /// The number of the last line that was read.
    number: u64,
    skips_blank: bool,
    has_warned: bool,
}

impl LineArgs {
    pub(super) fn open(&self, encoding: Encoding) -> Result<InputLines, Problem> {
        let lines = Lines::new(std::io::stdin(), self.encoding.unwrap_or_default());
        let lines = lines.map_err(|e| Problem::local("read of standard input", &e))?;
        Ok(InputLines {
            lines,
            decode: encoding.decoder(),
            number: 0,
            skips_blank: self.skip_blank,
            has_warned: false,
        })
    }
}

impl InputLines {
    /// The next line, which has a body unless it is left out. `None` at the end.
    pub(super) fn next_line(&mut self) -> Result<Option<Option<Bytes>>, Problem> {
        let line = self.lines.next_line();
        let line = line.map_err(|e| Problem::local("read of standard input", &e))?;
        let Some(line) = line else { return Ok(None) };
        self.number += 1;
        if !self.keeps(&line) {
            return Ok(Some(None));
        }
        let body = match self.decode {
            None => line.into(),
            Some(decode) => decode(&String::from_utf8_lossy(line.trim_ascii()))
                .map_err(|why| Problem::usage(format!("line {}: {why}", self.number)))?,
        };
        Ok(Some(Some(body)))
    }

    /// Whether a line becomes a message.
    fn keeps(&mut self, line: &[u8]) -> bool {
        let is_blank = line.trim_ascii().is_empty();
        if is_blank && !self.skips_blank && !std::mem::replace(&mut self.has_warned, true) {
            note!("blank lines become messages too: --skip-blank leaves them out");
        }
        !(is_blank && self.skips_blank)
    }

    pub(super) fn has_line_ready(&self) -> bool {
        self.lines.has_line_ready()
    }
}

/// Reads all of standard input, as raw bytes.
pub(super) fn read_stdin() -> Result<Bytes, Problem> {
    let mut all = Vec::new();
    std::io::stdin()
        .read_to_end(&mut all)
        .map_err(|e| Problem::local("read of standard input", &e))?;
    Ok(all.into())
}
