//! `export`: writes a snapshot of one or more keyspaces to files that `import` reads.

mod source;
mod target;

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use atoll_client::{Bytes, Client, Copies, Keys, Scan};
use atoll_cluster::leaderless::only_leaderless;
use atoll_text::record::{FileFormat, Kind, write_row};
use clap::Args;
use indicatif::ProgressBar;

use self::source::{Record, Source, WithTimes, is_text};
use self::target::Target;
use super::connect::{DataArgs, stay_in};
use super::copies::{CopiesArg, note_missed_quorum};
use super::data::RangeArgs;
use super::exit::{Ended, Problem};
use super::expiry;
use super::left_out::{note_locks, note_streams};
use super::output::{Format, note, style};
use super::past::PastTime;
use super::supervised_command::interrupted;
use super::text::{Encoding, TextArgs};

/// `atoll export`.
#[derive(Args)]
pub struct ExportArgs {
    #[command(flatten)]
    data: DataArgs,
    #[command(flatten)]
    text: TextArgs,
    #[command(flatten)]
    range: RangeArgs,
    /// Output file, created when the export completes; must contain {keyspace} when exporting
    /// several keyspaces (-k a,b) [default: -, standard output]
    file: Option<PathBuf>,
    /// File format [default: from the file extension, otherwise jsonl]
    #[arg(long, value_enum)]
    format: Option<FileFormat>,
    /// In CSV and TSV, put ' before text that a spreadsheet would take for a formula; import takes it
    /// off again
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_value = "true")]
    #[arg(default_missing_value = "true", action = clap::ArgAction::Set)]
    escape_formulas: bool,
    /// Export the keys as of a past time: an age like 10m, or a time like 2030-01-31T09:00:00Z
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, conflicts_with = "copies")]
    as_of: Option<PastTime>,
    /// Let keys on leases expire when their lease would end without renewal
    #[arg(long)]
    lease_times: bool,
    /// Export keys on leases as keys that never expire
    #[arg(long, conflicts_with = "lease_times")]
    ignore_leases: bool,
    /// Replicas that must respond in a leaderless keyspace: auto, one, quorum, all or local
    /// [default: quorum]
    #[arg(long)]
    copies: Option<CopiesArg>,
}

/// Replaced by the keyspace name in a file name.
const PLACEHOLDER: &str = "{keyspace}";

/// Writes records, and counts them.
struct Sink {
    target: Target,
    format: FileFormat,
    encoding: Encoding,
    /// Whether a table has only the columns `key` and `value`.
    is_plain: bool,
    escapes_formulas: bool,
    /// Whether the user has said what becomes of keys on leases.
    allows_leased: bool,
    counts: Counts,
}

/// What one file has.
#[derive(Clone, Copy, Default)]
struct Counts {
    count: u64,
    /// Rows whose key or value is not UTF-8.
    binary: u64,
    /// Rows that a spreadsheet would have evaluated.
    formulas: u64,
}

impl ExportArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        let files = self.files()?;
        if self.data.format() == Format::Json {
            note!("--output has no effect on an export: use --format");
        }
        let keys = self.range.keys(self.text)?;
        let client = self.data.connect.client_for_reads().await?;
        let names: Vec<&str> = files.iter().map(|(name, _)| name.as_str()).collect();
        let sources = self.sources(&client, &names, &keys).await?;
        let is_one = files.len() == 1;
        for ((keyspace, file), mut source) in files.into_iter().zip(sources) {
            let Counts { count, binary, formulas } =
                self.write(&mut source, file.as_deref()).await?;
            match is_one {
                true => note!("{count} keys exported"),
                false => note!("{count} keys of keyspace {keyspace} exported"),
            }
            source.leaderless.iter().for_each(note_missed_quorum);
            note_locks(&client.keyspace(&keyspace), &keys).await;
            if !self.range.is_given() {
                note_streams(&client.keyspace(&keyspace)).await;
            }
            if formulas > 0 {
                note!(
                    "{formulas} rows would be formulas in a spreadsheet: their cells begin with '"
                );
            }
            if binary > 0 {
                note!("{binary} of them are not UTF-8: their rows have the atoll_type bytes");
            }
        }
        Ok(Ended::Success)
    }

    /// Strict keyspaces are read from one snapshot. Leaderless ones have none.
    async fn sources(
        &self,
        client: &Client,
        names: &[&str],
        keys: &Keys,
    ) -> Result<Vec<Source>, Problem> {
        let mut strict = Vec::new();
        let mut leaderless = BTreeMap::new();
        for name in names {
            let keyspace = client.keyspace(name);
            if keyspace.protocol().await?.is_hashed() {
                leaderless.insert(*name, stay_in(&keyspace).await?.tracking_quorum());
            } else {
                strict.push(*name);
            }
        }
        if self.copies.is_some() && strict == names {
            return Err(only_leaderless(format!("keyspace {}", self.data.keyspace)).into());
        }
        let snapshot = match self.as_of {
            Some(past) => {
                let time = match names.first() {
                    Some(name) => past.time_in(&client.keyspace(name), keys).await?,
                    None => past.time(),
                };
                let names = names.iter().map(|name| (*name).to_owned()).collect();
                Some(client.keys_as_of(names, keys, time).await?.0)
            }
            None if strict.is_empty() => None,
            None => Some(client.snapshot(&strict).await?),
        };
        let with_times: WithTimes =
            if self.lease_times { Scan::with_expiry } else { Scan::with_stored_expiry };
        let copies = self.copies.unwrap_or(CopiesArg::Of(Copies::Quorum));
        let source = |name: &&str| match snapshot.as_ref().filter(|_| strict.contains(name)) {
            Some(snapshot) => Ok(Source::strict(&snapshot.keyspace(name)?, keys, with_times)),
            None => Ok(Source::leaderless(&copies.apply(leaderless[name].clone()), keys)),
        };
        names.iter().map(source).collect()
    }

    /// The keyspaces to export and their output files.
    fn files(&self) -> Result<Vec<(String, Option<PathBuf>)>, Problem> {
        let names: Vec<&str> = self.data.keyspace.split(',').collect();

        let path = self.file.as_ref().and_then(|path| path.to_str());
        let Some(path) = path.filter(|path| path.contains(PLACEHOLDER)) else {
            if let [name] = names[..] {
                return Ok(vec![(name.to_owned(), self.file.clone())]);
            }
            return Err(Problem::usage(format!(
                "an export of {} keyspaces needs a file name with {PLACEHOLDER} in it, for example \
                 backup-{PLACEHOLDER}.jsonl",
                names.len()
            )));
        };
        let file = |name: &&str| {
            ((*name).to_owned(), Some(PathBuf::from(path.replace(PLACEHOLDER, name))))
        };
        Ok(names.iter().map(file).collect())
    }

    /// Writes one file.
    async fn write(&self, source: &mut Source, file: Option<&Path>) -> Result<Counts, Problem> {
        let extension = file.and_then(Path::extension).and_then(|it| it.to_str());
        if matches!(extension, Some("gz" | "zst" | "bz2" | "xz" | "zip")) {
            return Err(Problem::usage(
                "export does not compress: leave out the file, and pipe the output into the compressor",
            ));
        }
        let format = self.format.or(file.and_then(FileFormat::of)).unwrap_or(FileFormat::Jsonl);
        let encoding = self.text.encoding();
        let needs_type = |pair: [&Bytes; 2]| {
            let cells = cells_of(pair, encoding);
            !is_text([&cells[0], &cells[1]])
                || self.escape_formulas && cells.iter().any(|it| is_formula(it))
        };
        let is_plain = format != FileFormat::Jsonl && source.is_plain(needs_type).await?;
        let target = Target::open(file)?;
        let is_temporary = target.is_temporary();
        let (escapes_formulas, counts) = (self.escape_formulas, Counts::default());
        let allows_leased = self.ignore_leases || self.lease_times;
        let mut sink =
            Sink { target, format, encoding, is_plain, escapes_formulas, allows_leased, counts };
        if is_temporary {
            tokio::select! {
                written = sink.write_all(source) => written?,
                () = interrupted() => {
                    return Err(Problem::Local("interrupted; the file was not written".to_owned()));
                }
            }
        } else {
            // No signal handler, so that a signal ends the process even during a blocked write.
            sink.write_all(source).await?;
        }
        if format != FileFormat::Jsonl && encoding != Encoding::Plain {
            let flag = if encoding == Encoding::Hex { "--hex" } else { "--base64" };
            note!("a table does not record its encoding: import it with {flag}");
        }
        let Sink { target, counts, .. } = sink;
        target.finish()?;
        Ok(counts)
    }
}

impl Sink {
    async fn write_all(&mut self, source: &mut Source) -> Result<(), Problem> {
        let bar = ProgressBar::new_spinner().with_style(style("{spinner} {pos} keys  {per_sec}"));
        if self.format != FileFormat::Jsonl {
            let header = self.write_row([b"key", b"value"], Kind::FIELDS.map(str::to_owned));
            header.map_err(|e| self.target.failed(&e))?;
        }
        while let Some(page) = source.next_page().await? {
            if source.leased > 0 && !self.allows_leased {
                return Err(Problem::usage(
                    "some keys are on leases, and would never expire after an import: give \
                     --lease-times or --ignore-leases",
                ));
            }
            for record in &page {
                self.write(record).map_err(|e| self.target.failed(&e))?;
            }
            self.counts.count += page.len() as u64;
            bar.set_position(self.counts.count);
        }
        bar.finish_and_clear();
        Ok(())
    }

    fn write(&mut self, (key, value, kind): &Record) -> io::Result<()> {
        let encoding = self.encoding;
        if self.format == FileFormat::Jsonl {
            let mut object = encoding.object(&[("key", key), ("value", value)]);
            let fields = Kind::FIELDS.into_iter().zip(attributes(*kind));
            for (name, text) in fields.filter(|(_, text)| !text.is_empty()) {
                object[name] = text.into();
            }
            return writeln!(self.target, "{object}");
        }
        let ([time, kind], mut cells) = (attributes(*kind), cells_of([key, value], encoding));
        let mut types = Vec::from_iter((!kind.is_empty()).then_some(&*kind));
        if self.escapes_formulas && cells.iter().any(|it| is_formula(it)) {
            self.counts.formulas += 1;
            types.push(Kind::ESCAPED);
            for cell in cells.iter_mut().filter(|it| is_formula(it) || it.starts_with(b"'")) {
                *cell = [b"'", &cell[..]].concat().into();
            }
        }
        if !is_text([&cells[0], &cells[1]]) {
            self.counts.binary += 1;
            types.push(Kind::BYTES);
        }
        self.write_row([&cells[0], &cells[1]], [time, types.join(" ")])
    }

    fn write_row(&mut self, [key, value]: [&[u8]; 2], [time, kind]: [String; 2]) -> io::Result<()> {
        if self.is_plain {
            return write_row(&mut self.target, self.format, [key, value]);
        }
        write_row(&mut self.target, self.format, [key, value, time.as_bytes(), kind.as_bytes()])
    }
}

/// A key and its value as a table has them.
fn cells_of(pair: [&Bytes; 2], encoding: Encoding) -> [Bytes; 2] {
    pair.map(|it| if encoding == Encoding::Plain { it.clone() } else { encoding.show(it).into() })
}

/// Whether a spreadsheet would evaluate a cell. A number with a sign is only a number.
fn is_formula(cell: &[u8]) -> bool {
    match cell.trim_ascii_start() {
        [b'+' | b'-', rest @ ..] => {
            let text = String::from_utf8_lossy(rest).replace(',', ".");
            !text.is_empty() && !text.parse::<f64>().is_ok_and(f64::is_finite)
        }
        [b'=' | b'@', ..] => true,
        _ => false,
    }
}

/// The texts of [`Kind::FIELDS`]; empty for one that is not needed.
fn attributes(kind: Kind) -> [String; 2] {
    match kind {
        Kind::Value => Default::default(),
        Kind::Expiring(time) => [expiry::show(time), String::new()],
        Kind::Counter => [String::new(), "counter".to_owned()],
        Kind::Element => [String::new(), "set".to_owned()],
    }
}
