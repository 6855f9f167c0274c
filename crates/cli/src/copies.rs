//! `--copies` and `--session`, the flags of requests to leaderless keyspaces.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::str::FromStr;

use atoll_client::{Copies, Keyspace, SessionToken, Written};
use clap::Args;
use serde_json::json;

use super::connect::{DataArgs, Intent};
use super::exit::{Ended, Problem};
use super::output::{Format, note};
use super::text::TextArgs;

/// The value of `--copies`.
#[derive(Clone, Copy)]
pub(crate) enum CopiesArg {
    Of(Copies),
    Local,
}

impl CopiesArg {
    pub(crate) fn apply(self, keyspace: Keyspace) -> Keyspace {
        match self {
            Self::Of(copies) => keyspace.copies(copies),
            Self::Local => keyspace.local_copies(),
        }
    }
}

impl FromStr for CopiesArg {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        match name {
            "local" => Ok(Self::Local),
            name => {
                name.parse().map(Self::Of).map_err(|_| "expected auto, one, quorum, all or local")
            }
        }
    }
}

/// The flags of commands that work on keys of any kind of keyspace.
#[derive(Args, Clone)]
pub(crate) struct KvArgs {
    #[command(flatten)]
    data: DataArgs,
    #[command(flatten)]
    pub(crate) text: TextArgs,
    /// Replicas that must respond in a leaderless keyspace: auto for a majority, or fewer in a
    /// partition; one; quorum; all; or local for a majority of those in this region [default: auto]
    #[arg(long)]
    copies: Option<CopiesArg>,
    /// Session file for a leaderless keyspace; commands that share it see each other's writes
    #[arg(long, value_name = "PATH")]
    session: Option<PathBuf>,
}

impl KvArgs {
    pub(crate) fn format(&self) -> Format {
        self.data.format()
    }

    /// Runs a command on the keyspace with these options, then stores the session. The keyspace has
    /// no guards, since writes of counters and sets can't carry any. They call `guard::confirm`.
    pub(crate) async fn run(
        &self,
        command: impl AsyncFnOnce(&Keyspace) -> Result<Ended, Problem>,
    ) -> Result<Ended, Problem> {
        let client = self.data.connect.client_for_reads().await?;
        let keyspace = self.apply(client.keyspace(&self.data.keyspace))?;
        let ended = command(&keyspace).await;
        self.finish(&keyspace)?;
        ended
    }

    /// The keyspace with these options.
    pub(crate) async fn keyspace(&self, intent: Intent) -> Result<Keyspace, Problem> {
        self.apply(self.data.keyspace_to(intent).await?)
    }

    fn apply(&self, keyspace: Keyspace) -> Result<Keyspace, Problem> {
        let mut keyspace = keyspace.tracking_quorum();
        if let Some(copies) = self.copies {
            keyspace = copies.apply(keyspace);
        }
        let Some(path) = &self.session else { return Ok(keyspace) };
        let bytes = match std::fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            read => read.map_err(Problem::file("read of", path))?,
        };
        let token = SessionToken::decode(bytes.into())
            .map_err(|e| Problem::usage(format!("--session {}: {}", path.display(), e.message)))?;
        Ok(keyspace.resume_session(token))
    }

    /// Says if the command has lacked a quorum, and stores the session, if there is one.
    pub(crate) fn finish(&self, keyspace: &Keyspace) -> Result<(), Problem> {
        note_missed_quorum(keyspace);
        let Some(path) = &self.session else { return Ok(()) };
        let temporary = path.with_added_extension(format!("{}.tmp", std::process::id()));
        std::fs::write(&temporary, keyspace.session_token().encode())
            .and_then(|()| std::fs::rename(&temporary, path))
            .map_err(Problem::file("write of", path))
    }
}

/// Says if a request of a handle that tracks this has gone on without a quorum.
pub(crate) fn note_missed_quorum(keyspace: &Keyspace) {
    if keyspace.has_missed_quorum() {
        note!("no quorum was reachable, so the command has not seen the writes of all replicas");
    }
}

/// Prints how many replicas have a write.
pub(crate) fn print_written(written: Written, format: Format) -> Result<Ended, Problem> {
    let Written { copies, replicas, has_quorum } = written;
    let text = format!("ok, {copies} of {replicas} copies");
    let object = json!({ "copies": copies, "replicas": replicas, "has_quorum": has_quorum });
    format.print_or_note(object, text)?;
    Ok(Ended::Success)
}
