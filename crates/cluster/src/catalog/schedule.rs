//! Schedules of backups, and how their last runs went. Cluster format 4.

use std::time::Duration;

use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::{NodeId, Revision, Timestamp, secret};

use super::record::Kind;

/// The longest wait after a backup has failed.
const RETRY_MAX: Duration = Duration::from_mins(5);
/// The most backups that a chain can have.
pub const CHAIN_MAX: u64 = 64;

/// The most keyspaces in each list of a schedule.
pub const KEYSPACES_MAX: usize = 256;
/// Stands for a location with a secret, which an earlier release has accepted.
pub const HIDDEN_LOCATION: &str = "(hidden: it contained a secret)";

/// A series of backups that the nodes make.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Schedule {
    /// The start of the names of its backups.
    pub name: String,
    /// The folder that gets a folder for each backup: an absolute path, or a URL in S3.
    pub location: String,
    /// The time from the start of one backup to the start of the next.
    pub every: Duration,
    /// The age at which a backup is no longer needed.
    pub keep: Duration,
    /// The public keys to which the backups are encrypted.
    pub recipients: Vec<String>,
    /// When it was added.
    pub added_at: Timestamp,
    /// The last backup that was begun.
    pub run: Option<Run>,
    /// When the last good backup was begun.
    pub good_at: Option<Timestamp>,
    /// The name of its folder. The next backup follows no other.
    pub good_backup: Option<String>,
    /// What went wrong since then.
    pub error: Option<String>,
    /// The keyspaces to save; empty means all.
    pub keyspaces: Vec<String>,
    /// The keyspaces not to save.
    pub excluded: Vec<String>,
    /// Whether each run reads the chain of its backup again.
    pub verifies: bool,
    /// The first keyspaces that the last good backup should have and lacks.
    pub missing: Vec<String>,
}

/// One attempt at a backup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Run {
    /// The node that makes it.
    pub node: NodeId,
    /// The revision of the record that it was begun from. A later run has a higher one.
    pub number: Revision,
    /// When it was begun, by that node's clock.
    pub started_at: Timestamp,
    /// Until it has ended, the node keeps rewriting the record.
    pub has_ended: bool,
}

impl Schedule {
    /// Whether its backups should have this keyspace.
    #[must_use]
    pub fn wants(&self, keyspace: &str) -> bool {
        let is_in = |names: &[String]| names.iter().any(|name| name == keyspace);
        (self.keyspaces.is_empty() || is_in(&self.keyspaces)) && !is_in(&self.excluded)
    }

    /// Whether it verifies its backups or has a list of keyspaces, which older records lack.
    #[must_use]
    pub fn has_options(&self) -> bool {
        self.verifies || self.keyspace_lists().iter().any(|names| !names.is_empty())
    }

    fn keyspace_lists(&self) -> [&Vec<String>; 3] {
        [&self.keyspaces, &self.excluded, &self.missing]
    }

    /// The age of the last good backup, or of the schedule if it has none.
    #[must_use]
    pub fn age(&self, now: Timestamp) -> Duration {
        between(self.good_at.unwrap_or(self.added_at), now)
    }

    /// Whether the last run has ended without a good backup.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.run.is_some_and(|run| run.has_ended && self.good_at != Some(run.started_at))
    }

    /// Whether a backup should begin, unless one is still being made.
    ///
    /// `run_age` is the age of the last run by the caller's monotonic clock, if it saw that run
    /// begin. Only otherwise is `now` compared with the clock of the run's node: two nodes whose
    /// clocks differ would find each other's backups overdue for ever.
    #[must_use]
    pub fn is_due(&self, now: Timestamp, run_age: Option<Duration>) -> bool {
        let Some(run) = self.run else { return true };
        let wait = match run.has_ended {
            true if !self.has_failed() => self.every,
            // Only a first interruption is retried at once, since the backup may be its cause.
            false if self.error.is_none() => Duration::ZERO,
            _ => self.every.min(RETRY_MAX),
        };
        run_age.unwrap_or(between(run.started_at, now)) >= wait
    }

    /// How many backups it makes in the time for which they are kept; at least 1.
    #[must_use]
    pub fn kept_count(&self) -> u64 {
        let count = self.keep.as_millis() / self.every.as_millis().max(1);
        u64::try_from(count).unwrap_or(u64::MAX).max(1)
    }

    /// How many backups a chain may have, with its full one. A chain is removed only as a whole, so
    /// it spans at most half of the time for which backups are kept.
    #[must_use]
    pub fn chain_max(&self) -> u64 {
        self.kept_count().div_ceil(2).min(CHAIN_MAX)
    }
}

/// A time in the future counts as well, so that one wrong clock does not suspend the backups.
fn between(then: Timestamp, now: Timestamp) -> Duration {
    Duration::from_millis(now.0.abs_diff(then.0))
}

impl Kind for Schedule {
    const KIND: &'static str = "backup";

    fn write(&self, w: &mut Writer) {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        w.bytes(self.name.as_bytes()).bytes(self.location.as_bytes());
        w.varint(millis(self.every)).varint(millis(self.keep));
        w.list(&self.recipients, |it, w| _ = w.bytes(it.as_bytes()));
        w.varint(self.added_at.0);
        w.optional(self.run, |w, run| {
            w.varint(run.node.0).varint(run.number.0).varint(run.started_at.0);
            w.u8(run.has_ended.into())
        });
        w.optional(self.good_at.map(|at| at.0), Writer::varint);
        w.optional(self.good_backup.as_deref().map(str::as_bytes), Writer::bytes);
        w.optional(self.error.as_deref().map(str::as_bytes), Writer::bytes);
        if self.has_options() {
            w.u8(self.verifies.into());
            for names in self.keyspace_lists() {
                w.list(names, |it, w| _ = w.bytes(it.as_bytes()));
            }
        }
    }

    fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        let mut this = Self {
            name: read_text(r, "name")?,
            location: read_text(r, "location")?,
            every: Duration::from_millis(r.varint("interval")?),
            keep: Duration::from_millis(r.varint("time to keep")?),
            recipients: r.list("recipients", |r| read_text(r, "recipient"))?,
            added_at: Timestamp(r.varint("time of addition")?),
            run: r.optional("run", read_run)?,
            good_at: r.optional("last good backup", Reader::varint)?.map(Timestamp),
            good_backup: r.optional("name of the last good backup", read_text)?,
            error: r.optional("error", read_text)?,
            ..Self::default()
        };
        if r.remaining() > 0 {
            this.verifies = r.bool("verification")?;
            for names in [&mut this.keyspaces, &mut this.excluded, &mut this.missing] {
                *names = r.list("keyspaces", |r| read_text(r, "keyspace"))?;
            }
        }
        if secret::check(&this.location).is_err() {
            // The error may repeat it. The next write of the record removes both.
            (this.location, this.error) = (HIDDEN_LOCATION.to_owned(), None);
        }
        Ok(this)
    }
}

fn read_text(r: &mut Reader, what: &'static str) -> Result<String, DecodeError> {
    Ok(String::from_utf8_lossy(&r.bytes(what)?).into_owned())
}

fn read_run(r: &mut Reader, what: &'static str) -> Result<Run, DecodeError> {
    Ok(Run {
        node: NodeId(r.varint(what)?),
        number: Revision(r.varint(what)?),
        started_at: Timestamp(r.varint(what)?),
        has_ended: r.bool(what)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schedule(every_ms: u64, keep_ms: u64) -> Schedule {
        let [every, keep] = [every_ms, keep_ms].map(Duration::from_millis);
        Schedule { every, keep, ..Schedule::default() }
    }

    fn run(started_at: u64) -> Option<Run> {
        let (node, number, started_at) = (NodeId(5), Revision(6), Timestamp(started_at));
        Some(Run { node, number, started_at, has_ended: true })
    }

    #[test]
    fn bytes_have_not_changed() {
        let schedule = Schedule {
            name: "n".into(),
            location: "/b".into(),
            recipients: vec!["r".into()],
            added_at: Timestamp(3),
            run: run(7),
            good_at: Some(Timestamp(8)),
            good_backup: Some("g".into()),
            error: Some("e".into()),
            ..schedule(1, 2)
        };
        let golden =
            b"\x01n\x02/b\x01\x02\x01\x01r\x03\x01\x05\x06\x07\x01\x01\x08\x01\x01g\x01\x01e";
        let mut w = Writer::default();
        schedule.write(&mut w);
        assert_eq!(w.finish(), golden);
        assert_eq!(Schedule::read(&mut Reader::new(golden.to_vec().into())).unwrap(), schedule);

        let [keyspaces, excluded, missing] = ["k", "x", "m"].map(|name| vec![name.to_owned()]);
        let schedule = Schedule { keyspaces, excluded, missing, verifies: true, ..schedule };
        let golden = [&golden[..], b"\x01\x01\x01k\x01\x01x\x01\x01m"].concat();
        let mut w = Writer::default();
        schedule.write(&mut w);
        assert_eq!(w.finish(), golden);
        assert_eq!(Schedule::read(&mut Reader::new(golden.into())).unwrap(), schedule);
    }

    #[test]
    fn stored_location_with_a_secret_is_hidden() {
        let location = "s3://KEY:hunter2@vault".to_owned();
        let mut w = Writer::default();
        Schedule { error: Some(location.clone()), location, ..schedule(1, 2) }.write(&mut w);
        let read = Schedule::read(&mut Reader::new(w.finish().into())).unwrap();
        assert_eq!((read.location.as_str(), read.error), (HIDDEN_LOCATION, None));
    }

    #[test]
    fn backup_is_due_after_its_interval_and_sooner_after_a_failure() {
        const HOUR: u64 = 3_600_000;
        let failed = Schedule { run: run(2 * HOUR), ..schedule(HOUR, HOUR) };
        let good = Schedule { good_at: Some(Timestamp(2 * HOUR)), ..failed.clone() };
        let times = [0, 2 * HOUR, 2 * HOUR + 300_000, 3 * HOUR].map(Timestamp);
        assert_eq!(times.map(|now| failed.is_due(now, None)), [true, false, true, true]);
        assert_eq!(times.map(|now| good.is_due(now, None)), [true, false, false, true]);
        let open = failed.run.map(|run| Run { has_ended: false, ..run });
        let interrupted = Schedule { run: open, ..failed };
        assert_eq!(times.map(|now| interrupted.is_due(now, None)), [true; 4]);
        let again = Schedule { error: Some("interrupted".into()), ..interrupted };
        assert_eq!(times.map(|now| again.is_due(now, None)), [true, false, true, true]);
        assert_eq!([1, 3, 14, 336].map(|keep| schedule(1, keep).chain_max()), [1, 2, 7, 64]);
    }

    #[test]
    fn fuzz_schedule() {
        atoll_fuzz::check(|bytes| Schedule::read(&mut Reader::new(bytes)));
    }
}
