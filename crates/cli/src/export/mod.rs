//! `export`: writes a snapshot of one or more keyspaces to files that `import` reads.

mod target;

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use atoll_client::{KeyValue, Scan};
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Map, Value};

use self::target::Target;
use super::connect::DataArgs;
use super::data::RangeArgs;
use super::exit::{Ended, Problem};
use super::output::note;
use super::record::{FileFormat, write_row};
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
}

/// Replaced by the keyspace name in a file name.
const PLACEHOLDER: &str = "{keyspace}";

/// Writes records, and counts them.
struct Sink {
    target: Target,
    format: FileFormat,
    encoding: Encoding,
    count: u64,
    /// Rows whose key or value is not UTF-8.
    binary: u64,
}

impl ExportArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        let files = self.files()?;
        let keys = self.range.keys(self.text)?;
        let client = self.data.connect.client().await?;
        let snapshot = client.snapshot(files.iter().map(|(keyspace, _)| keyspace)).await?;
        let is_one = files.len() == 1;
        for (keyspace, file) in files {
            let scan = snapshot.keyspace(&keyspace)?.scan(keys.clone());
            let (count, binary) = self.write(scan, file.as_deref()).await?;
            match is_one {
                true => note!("{count} keys exported"),
                false => note!("{count} keys of keyspace {keyspace} exported"),
            }
            if binary > 0 {
                note!("{binary} of them are not UTF-8: import them with --encoding bytes");
            }
        }
        Ok(Ended::Success)
    }

    /// The keyspaces to export and their output files.
    fn files(&self) -> Result<Vec<(String, Option<PathBuf>)>, Problem> {
        let names: Vec<&str> = self.data.keyspace.split(',').collect();
        if let [name] = names[..] {
            return Ok(vec![(name.to_owned(), self.file.clone())]);
        }
        let path = self.file.as_ref().and_then(|path| path.to_str());
        let Some(path) = path.filter(|path| path.contains(PLACEHOLDER)) else {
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

    /// Writes one file. Returns the number of keys and the number of rows that are not UTF-8.
    async fn write(&self, mut scan: Scan, file: Option<&Path>) -> Result<(u64, u64), Problem> {
        let format = self.format.or(file.and_then(FileFormat::of)).unwrap_or(FileFormat::Jsonl);
        let target = Target::open(file)?;
        let is_temporary = target.is_temporary();
        let encoding = self.text.encoding();
        let mut sink = Sink { target, format, encoding, count: 0, binary: 0 };
        if is_temporary {
            tokio::select! {
                written = sink.write_all(&mut scan) => written?,
                () = interrupted() => {
                    return Err(Problem::Local("interrupted; the file was not written".to_owned()));
                }
            }
        } else {
            // No signal handler, so that a signal ends the process even during a blocked write.
            sink.write_all(&mut scan).await?;
        }
        let Sink { target, count, binary, .. } = sink;
        target.finish()?;
        Ok((count, binary))
    }
}

impl Sink {
    async fn write_all(&mut self, scan: &mut Scan) -> Result<(), Problem> {
        let bar = ProgressBar::new_spinner();
        if let Ok(style) = ProgressStyle::with_template("{spinner} {pos} keys  {per_sec}") {
            bar.set_style(style);
        }
        if self.format != FileFormat::Jsonl {
            let header = write_row(&mut self.target, self.format, [b"key", b"value"]);
            header.map_err(|e| self.target.failed(&e))?;
        }
        while let Some(page) = scan.next_page().await? {
            for kv in &page.kvs {
                self.write(kv).map_err(|e| self.target.failed(&e))?;
            }
            self.count += page.kvs.len() as u64;
            bar.set_position(self.count);
        }
        bar.finish_and_clear();
        Ok(())
    }

    fn write(&mut self, kv: &KeyValue) -> io::Result<()> {
        let encoding = self.encoding;
        if self.format == FileFormat::Jsonl {
            let mut object = Map::new();
            encoding.put_json(&mut object, "key", &kv.key);
            encoding.put_json(&mut object, "value", &kv.value);
            return writeln!(self.target, "{}", Value::Object(object));
        }
        if encoding != Encoding::Plain {
            let (key, value) = (encoding.show(&kv.key), encoding.show(&kv.value));
            return write_row(&mut self.target, self.format, [key.as_bytes(), value.as_bytes()]);
        }
        let is_text = |bytes: &[u8]| std::str::from_utf8(bytes).is_ok();
        self.binary += u64::from(!is_text(&kv.key) || !is_text(&kv.value));
        write_row(&mut self.target, self.format, [&kv.key, &kv.value])
    }
}
