//! `put`, `get`, `delete`, `scan`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use atoll_api::{Expiry, Write};
use atoll_client::{
    Bytes, Code, Consistency, Context, Failure, Happened, Keys, Keyspace, LeaseId, Previous,
    Protocol, PutOp, ReadOptions, Revision, Scan, Written,
};
use atoll_cluster::{LeaderlessOp, LeaderlessResponse, LeaderlessResult};
use atoll_text::quantity;
use clap::Args;
use serde_json::json;

use super::confirm::confirm_removal;
use super::connect::Intent;
use super::copies::{KvArgs, print_written};
use super::exit::{Ended, Problem};
use super::expiry::{self, with_expiry};
use super::guard::GuardArgs;
use super::input_lines::read_stdin;
use super::output::{
    Format, LongTable, Printer, cell, kv_json, note, print_line, print_lines, stdout_is_terminal,
};
use super::past::PastTime;
use super::text::{Encoding, TextArgs};

/// `atoll put`.
#[derive(Args)]
pub struct PutArgs {
    #[command(flatten)]
    kv: KvArgs,
    #[command(flatten)]
    guards: GuardArgs,
    /// Attach the key to this lease; the key is deleted when the lease ends
    #[arg(long, value_name = "ID")]
    lease: Option<u64>,
    /// Delete the key after this time, for example 60 (seconds), 30m, 12h or 7d
    #[arg(long, value_name = "TIME", conflicts_with = "lease", value_parser = parse_ttl)]
    ttl: Option<Duration>,
    /// Key to set
    #[arg(allow_negative_numbers = true)]
    key: OsString,
    /// Value to store
    #[arg(
        required_unless_present_any = ["stdin", "file"],
        conflicts_with_all = ["stdin", "file"],
        allow_negative_numbers = true
    )]
    value: Option<OsString>,
    /// Read the value from standard input, as raw bytes
    #[arg(long, conflicts_with = "file")]
    stdin: bool,
    /// Read the value from a file, as raw bytes
    #[arg(long, value_name = "PATH")]
    file: Option<PathBuf>,
    /// Print the previous value
    #[arg(long)]
    previous: bool,
    /// In a leaderless keyspace, replace only the values that `get --versions` has shown with this
    /// context
    #[arg(long, value_name = "CONTEXT", conflicts_with_all = ["lease", "ttl", "previous"])]
    replaces: Option<Context>,
}

impl PutArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        let encoding = self.kv.text.encoding();
        let (key, value) = (encoding.decode(&self.key)?, self.value()?);
        let lease = self.lease.map(LeaseId);
        let op = PutOp { key, value, lease, prev_kv: self.previous, ..PutOp::default() };
        let keyspace = self.guards.over(self.kv.keyspace(Intent::Change).await?).await?;
        if let Some(context) = &self.replaces {
            let written = keyspace.put_after(context, op.key, op.value).await?;
            self.kv.finish(&keyspace)?;
            return print_written(written, self.kv.format());
        }
        let is_plain = lease.is_none() && !self.previous && !self.guards.is_given();
        if is_plain && keyspace.protocol().await? == Protocol::Leaderless {
            let written = match self.ttl {
                Some(ttl) => put_copies_with_ttl(&keyspace, op, ttl).await?,
                None => keyspace.put_copies(op.key, op.value).await?,
            };
            self.kv.finish(&keyspace)?;
            return print_written(written, self.kv.format());
        }
        let put = match self.ttl {
            Some(ttl) => keyspace.put_op_with_ttl(op, ttl).await?,
            None => keyspace.put_with(op).await?,
        };
        match self.kv.format() {
            Format::Json => {
                let previous = put.previous.map(|kv| kv_json(&kv, encoding));
                let (shard, revision) = (put.shard.0, put.revision.0);
                print_line(json!({ "shard": shard, "revision": revision, "previous": previous }))?;
            }
            Format::Table => match put.previous {
                Some(kv) => print_line(encoding.show(&kv.value))?,
                None => note!("ok, revision {} of shard {}", put.revision, put.shard),
            },
        }
        Ok(Ended::Success)
    }

    fn value(&self) -> Result<Bytes, Problem> {
        if let Some(text) = &self.value {
            return self.kv.text.encoding().decode(text);
        }
        match &self.file {
            Some(path) => {
                std::fs::read(path).map(Bytes::from).map_err(Problem::file("read of", path))
            }
            None => read_stdin(),
        }
    }
}

async fn put_copies_with_ttl(
    keyspace: &Keyspace,
    op: PutOp,
    ttl: Duration,
) -> Result<Written, Problem> {
    let expiry = Expiry::After(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
    let put = LeaderlessOp::ExpiringWrite(vec![Write::put(op.key, op.value)], expiry);
    let LeaderlessResponse { result, has_quorum, .. } = keyspace.execute(put).await?;
    match result {
        LeaderlessResult::Written { copies, replicas, .. } => {
            Ok(Written { copies, replicas, has_quorum })
        }
        other => Err(Problem::Local(format!("unexpected result of a put: {other:?}"))),
    }
}

pub(crate) fn parse_ttl(text: &str) -> Result<Duration, String> {
    let ttl = quantity::time(text)?;
    if ttl.is_zero() { Err("must be greater than 0".to_owned()) } else { Ok(ttl) }
}

/// Read consistency flags.
#[derive(Args, Clone, Copy)]
struct FreshnessArgs {
    /// Read from any replica; the result may be stale
    #[arg(long)]
    stale: bool,
    /// Allow a result that is stale by at most this time, for example 5s
    #[arg(long, value_name = "TIME", conflicts_with = "stale", value_parser = quantity::time)]
    max_age: Option<Duration>,
    /// Read at this revision of the shard
    #[arg(long, value_name = "REVISION")]
    at: Option<u64>,
    /// Read as of a past time: an age like 10m, or a time like 2030-01-31T09:00:00Z
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    #[arg(conflicts_with_all = ["stale", "max_age", "at"])]
    as_of: Option<PastTime>,
}

impl FreshnessArgs {
    fn consistency(self) -> Result<Consistency, Problem> {
        Ok(match self.max_age {
            Some(age) => Consistency::Stale { max: Some(age) },
            None if self.stale => Consistency::Stale { max: None },
            None => Consistency::Linearizable,
        })
    }
}

/// The staleness bound in milliseconds; `None` if the node does not know it.
fn age_ms(staleness: Duration) -> Option<u64> {
    u64::try_from(staleness.as_millis()).ok().filter(|ms| *ms < u64::MAX)
}

/// `atoll get`.
#[derive(Args)]
pub struct GetArgs {
    #[command(flatten)]
    kv: KvArgs,
    #[command(flatten)]
    fresh: FreshnessArgs,
    /// Key to read
    #[arg(allow_negative_numbers = true)]
    key: OsString,
    /// Print the value as raw bytes; the default when output is not a terminal
    #[arg(long)]
    raw: bool,
    /// Print all concurrent values of a key in a leaderless keyspace, the latest first; the JSON
    /// output has their context for `put --replaces`
    #[arg(long, conflicts_with_all = ["raw", "stale", "max_age", "at", "as_of"])]
    versions: bool,
    /// Print the seconds until the key expires, or "none", instead of the value
    #[arg(long, conflicts_with_all = ["raw", "versions", "stale", "max_age"])]
    ttl: bool,
}

impl GetArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        self.get().await.map_err(|problem| match problem {
            // A read has no effect, even if its last attempt got no response.
            Problem::Failure(it) => Problem::Failure(it.with_happened(Happened::No)),
            other => other,
        })
    }

    async fn get(self) -> Result<Ended, Problem> {
        let encoding = self.kv.text.encoding();
        if self.raw && self.kv.format() == Format::Json {
            return Err(Problem::usage("--raw cannot be used with --output json"));
        }
        let at = self.fresh.at.map(Revision);
        let mut options = ReadOptions { consistency: self.fresh.consistency()?, at };
        let key = encoding.decode(&self.key)?;
        if self.versions {
            return self.print_versions(key).await;
        }
        let keyspace = self.kv.keyspace(Intent::Read).await?;
        if let Some(time) = self.fresh.as_of {
            let past = time.snapshot(&keyspace, &Keys::one(key.clone())).await?;
            options.at = past.parts().next().map(|part| part.revision);
        }
        let (read, expires_at) = match self.ttl || self.kv.format() == Format::Json {
            true => keyspace.get_with_expiry(key, options).await?,
            false => (keyspace.get_with(key, options).await?, None),
        };
        self.kv.finish(&keyspace)?;
        let Some(kv) = read.kv else {
            note!("not found");
            return Ok(Ended::NotFound);
        };
        if options.consistency != Consistency::Linearizable {
            match age_ms(read.staleness) {
                Some(ms) => note!("at most {ms} ms old"),
                None => note!("staleness unknown"),
            }
        }
        let mut printer = Printer::new();
        let is_raw = self.raw || encoding == Encoding::Plain && !stdout_is_terminal();
        match (is_raw && self.kv.format() == Format::Table, self.kv.format()) {
            (_, Format::Table) if self.ttl => match expires_at {
                Some(time) => printer.line(expiry::left(time).as_millis().div_ceil(1000))?,
                None => printer.line("none")?,
            },
            (true, _) => printer.bytes(&kv.value)?,
            (_, Format::Table) => printer.line(encoding.show(&kv.value))?,
            (_, Format::Json) => {
                let expires_at = expires_at.filter(|_| self.ttl || kv.lease.is_none());
                let mut object = with_expiry(kv_json(&kv, encoding), expires_at);
                object["shard"] = json!(read.shard.0);
                object["revision"] = json!(read.revision.0);
                object["staleness_ms"] = json!(age_ms(read.staleness));
                printer.line(object)?;
            }
        }
        printer.flush()?;
        Ok(Ended::Success)
    }

    async fn print_versions(&self, key: Bytes) -> Result<Ended, Problem> {
        let encoding = self.kv.text.encoding();
        let keyspace = self.kv.keyspace(Intent::Read).await?;
        let found = keyspace.versions(key).await?;
        self.kv.finish(&keyspace)?;
        if found.values.is_empty() {
            note!("not found");
            return Ok(Ended::NotFound);
        }
        let context = found.context.to_string();
        print_lines(found.values.iter().map(|value| match self.kv.format() {
            Format::Table => encoding.show(value),
            Format::Json => {
                let mut object = encoding.object(&[("value", value)]);
                object["context"] = json!(context);
                object.to_string()
            }
        }))?;
        Ok(Ended::Success)
    }
}

/// A range of keys.
#[derive(Args, Clone)]
pub(crate) struct RangeArgs {
    /// Select keys with this prefix
    #[arg(long, conflicts_with_all = ["from", "to"], allow_negative_numbers = true)]
    prefix: Option<OsString>,
    /// Start of the range, inclusive
    #[arg(long, allow_negative_numbers = true)]
    from: Option<OsString>,
    /// End of the range, exclusive
    #[arg(long, allow_negative_numbers = true)]
    to: Option<OsString>,
}

impl RangeArgs {
    pub(crate) fn is_given(&self) -> bool {
        self.prefix.is_some() || self.from.is_some() || self.to.is_some()
    }

    /// The flag of an empty bound, with which an unset shell variable would widen the range.
    pub(crate) fn empty_bound(&self) -> Option<&'static str> {
        let ends = [("--prefix", &self.prefix), ("--from", &self.from), ("--to", &self.to)];
        let empty =
            ends.into_iter().find(|(_, given)| given.as_ref().is_some_and(|g| g.is_empty()));
        empty.map(|(flag, _)| flag)
    }

    fn check_for_delete(&self) -> Result<(), Problem> {
        match self.empty_bound() {
            None => Ok(()),
            Some(flag) => Err(Problem::usage(format!(
                "{flag} is empty; nothing was deleted: omit it, or use --all to delete every key"
            ))),
        }
    }

    pub(crate) fn keys(&self, text: TextArgs) -> Result<Keys, Problem> {
        let decode = |t: &OsString| text.encoding().decode(t);
        if let Some(prefix) = &self.prefix {
            return Ok(Keys::prefix(decode(prefix)?));
        }
        let from = self.from.as_ref().map(decode).transpose()?.unwrap_or_default();
        Ok(match self.to.as_ref().map(decode).transpose()? {
            Some(to) => Keys::between(from, to),
            None => Keys::from(from),
        })
    }
}

/// `atoll delete`.
#[derive(Args)]
pub struct DeleteArgs {
    #[command(flatten)]
    kv: KvArgs,
    #[command(flatten)]
    range: RangeArgs,
    #[command(flatten)]
    guards: GuardArgs,
    /// Delete all keys in the keyspace
    #[arg(long, conflicts_with_all = ["key", "prefix", "from", "to"])]
    all: bool,
    /// Skip the confirmation prompt
    #[arg(long, requires = "all")]
    yes: bool,
    /// Key to delete
    #[arg(conflicts_with_all = ["prefix", "from", "to"], allow_negative_numbers = true)]
    key: Option<OsString>,
}

impl DeleteArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        self.range.check_for_delete()?;
        let keys = match &self.key {
            Some(key) => Keys::one(self.kv.text.encoding().decode(key)?),
            None if self.all => Keys::all(),
            None if self.range.is_given() => self.range.keys(self.kv.text)?,
            None => {
                return Err(Problem::usage(
                    "delete needs a key, --prefix, --from or --to, or --all",
                ));
            }
        };
        let keyspace = self.guards.over(self.kv.keyspace(Intent::Change).await?).await?;
        if self.all {
            confirm_removal(&format!("every key of keyspace {}", keyspace.name()), self.yes)?;
        }
        let deleted = delete_all(&keyspace, keys).await?;
        self.kv.finish(&keyspace)?;
        let text = format!("{deleted} deleted");
        self.kv.format().print_or_note(json!({ "deleted": deleted }), text)?;
        match (deleted, &self.key) {
            (0, Some(_)) => Ok(Ended::NotFound),
            _ => Ok(Ended::Success),
        }
    }
}

/// Deletes the keys in one transaction if they fit, and otherwise says that they don't.
async fn delete_all(keyspace: &Keyspace, keys: Keys) -> Result<u64, Failure> {
    if !keyspace.protocol().await?.is_hashed() {
        match keyspace.delete_range(keys.clone(), Previous::Drop).await {
            Err(failure) if failure.code == Code::TooLarge && failure.happened == Happened::No => {
                note!("the range is too large for one transaction, so it is deleted in batches");
            }
            deleted => return deleted.map(|it| it.count),
        }
    }
    keyspace.delete_in_batches(keys).await
}

/// `atoll scan`.
#[derive(Args)]
pub struct ScanArgs {
    #[command(flatten)]
    kv: KvArgs,
    #[command(flatten)]
    fresh: FreshnessArgs,
    #[command(flatten)]
    range: RangeArgs,
    /// Maximum number of keys
    #[arg(long, short = 'n', value_name = "KEYS")]
    limit: Option<u64>,
    /// Return keys in descending order
    #[arg(long)]
    descending: bool,
    /// Print keys without values
    #[arg(long, conflicts_with = "count")]
    keys_only: bool,
    /// Print only the number of keys
    #[arg(long, conflicts_with_all = ["limit", "descending"])]
    count: bool,
}

impl ScanArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        self.kv.run(async |keyspace| self.print(keyspace).await).await
    }

    async fn print(&self, keyspace: &Keyspace) -> Result<Ended, Problem> {
        let keys = self.range.keys(self.kv.text)?;
        let scan = self.scan(match self.fresh.as_of {
            Some(time) => {
                time.snapshot(keyspace, &keys).await?.keyspace(keyspace.name())?.scan(keys)
            }
            None => keyspace.scan(keys),
        })?;
        scan.check_revision().await?;
        if self.count {
            let count = scan.count().await?;
            self.kv.format().print(json!({ "count": count }), count)?;
            return Ok(Ended::Success);
        }
        match self.kv.format() {
            Format::Json => self.print_json(scan.with_stored_expiry()).await?,
            Format::Table => self.print_table(scan).await?,
        }
        Ok(Ended::Success)
    }

    fn scan(&self, mut scan: Scan) -> Result<Scan, Problem> {
        if let Consistency::Stale { max } = self.fresh.consistency()? {
            scan = scan.stale(max);
        }
        if let Some(at) = self.fresh.at {
            scan = scan.at(Revision(at));
        }
        if let Some(limit) = self.limit {
            scan = scan.limit(limit);
        }
        if self.descending {
            scan = scan.descending();
        }
        if self.keys_only {
            scan = scan.keys_only();
        }
        Ok(scan)
    }

    async fn print_json(&self, mut scan: Scan) -> Result<(), Problem> {
        let encoding = self.kv.text.encoding();
        while let Some(page) = scan.next_page().await? {
            let object = |kv| with_expiry(kv_json(kv, encoding), scan.expires_at(&kv.key));
            print_lines(page.kvs.iter().map(object))?;
        }
        Ok(())
    }

    async fn print_table(&self, mut scan: Scan) -> Result<(), Problem> {
        let encoding = self.kv.text.encoding();
        let (mut count, mut shortened) = (0_u64, 0);
        let mut rows = LongTable::new(["key", "value", "version", "revision"]);
        let mut next = scan.next().await;
        while let Ok(Some(kv)) = next {
            next = scan.next().await;
            let (value, is_whole) = cell(&kv.value, encoding);
            count += 1;
            shortened += u64::from(!is_whole);
            let (version, revision) = (kv.version.to_string(), kv.mod_revision.to_string());
            rows.add([encoding.show(&kv.key), value, version, revision])?;
        }
        rows.finish()?;
        next?;
        match shortened {
            0 => note!("{count} keys"),
            _ => {
                note!("{count} keys; {shortened} values truncated, use -o json for full values")
            }
        }
        Ok(())
    }
}
