//! `atoll backup`: point-in-time backup and restore of all keyspaces.
//!
//! `docs/formats/backup.md` describes the folder.

mod blocks;
mod create;
mod from_data;
mod leaderless;
mod manifest;
mod restore;
mod streams;
#[cfg(test)]
mod tests;
mod transfer;
mod users;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use indicatif::HumanBytes;

use self::create::Interrupted;
use self::manifest::{Manifest, SavedKeyspace};
use self::restore::Existing;
use self::transfer::Transfer;
use self::users::Users;
use super::connect::ConnectArgs;
use super::exit::{Ended, Problem};
use super::output::{Format, note};

/// `atoll backup`.
#[derive(Args)]
pub struct BackupArgs {
    #[command(subcommand)]
    command: BackupCommand,
}

#[derive(Subcommand)]
enum BackupCommand {
    /// Back up all keyspaces online, or resume an interrupted backup
    Create {
        #[command(flatten)]
        transfer: TransferArgs,
        /// Destination folder; must be new, empty, or contain an interrupted backup
        folder: PathBuf,
        /// Discard an interrupted backup in the folder and start over
        #[arg(long)]
        restart: bool,
        /// Read these data folders of stopped nodes instead of a cluster; they are not changed
        #[arg(long, value_name = "FOLDER", num_args = 1.., conflicts_with = "rate_limit")]
        from_data: Vec<PathBuf>,
    },
    /// Check that a backup is complete and undamaged
    Verify {
        /// Folder of the backup
        folder: PathBuf,
    },
    /// Restore all keyspaces of a backup atomically, or resume an interrupted restore
    Restore {
        #[command(flatten)]
        transfer: TransferArgs,
        /// Folder of the backup
        #[arg(required_unless_present = "abort")]
        folder: Option<PathBuf>,
        /// Replace existing keyspaces of the same names, with all their data
        #[arg(long)]
        replace: bool,
        /// Add the backup's missing users and roles even if the cluster has its own; this brings
        /// back deleted ones
        #[arg(long, conflicts_with = "abort")]
        users: bool,
        /// As --users, and restore nothing else
        #[arg(long, conflicts_with_all = ["abort", "replace"])]
        only_users: bool,
        /// Drop the hidden keyspaces of an interrupted restore (with FOLDER, only of that
        /// backup), and exit
        #[arg(long, conflicts_with = "replace")]
        abort: bool,
    },
}

#[derive(Args)]
struct TransferArgs {
    #[command(flatten)]
    connect: ConnectArgs,
    /// Maximum bytes per second, for example 50MiB; 0 is unlimited
    #[arg(long, value_name = "BYTES", value_parser = atoll_text::quantity::bytes)]
    rate_limit: Option<u64>,
}

impl TransferArgs {
    async fn start(self, folder: PathBuf) -> Result<Transfer, Problem> {
        Ok(Transfer::new(self.connect.client().await?, folder, self.rate_limit))
    }
}

impl BackupArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        if let BackupCommand::Create { transfer, .. } | BackupCommand::Restore { transfer, .. } =
            &self.command
            && transfer.connect.output == Format::Json
        {
            note!("--output has no effect on a backup or restore");
        }
        match self.command {
            BackupCommand::Create { folder, from_data, .. } if !from_data.is_empty() => {
                from_data::create(&folder, &from_data)?;
            }
            BackupCommand::Create { transfer, folder, restart, .. } => {
                let earlier = if restart { Interrupted::Restart } else { Interrupted::Continue };
                create::create(&transfer.start(folder).await?, earlier).await?;
            }
            BackupCommand::Verify { folder } => {
                let Manifest { keyspaces, warnings, .. } = Manifest::verified(&folder)?;
                warnings.iter().for_each(|warning| note!("{warning}"));
                let keys: u64 = keyspaces.iter().map(SavedKeyspace::keys).sum();
                let state = if warnings.is_empty() { "complete" } else { "intact, with warnings" };
                note!("{} keyspaces, {keys} keys: {state}", keyspaces.len());
            }
            BackupCommand::Restore { transfer, folder: Some(folder), only_users: true, .. } => {
                if let Some(file) = Manifest::verified(&folder)?.users {
                    users::restore(&transfer.start(folder).await?, &file, Users::Always).await?;
                }
            }
            BackupCommand::Restore {
                transfer,
                folder: Some(folder),
                replace,
                users,
                abort: false,
                ..
            } => {
                let users = if users { Users::Always } else { Users::IntoNewCluster };
                let manifest = Manifest::verified(&folder)?;
                manifest.warnings.iter().for_each(|warning| note!("before restoring: {warning}"));
                let existing = if replace { Existing::Replace } else { Existing::Refuse };
                restore::restore(&transfer.start(folder).await?, &manifest, existing, users)
                    .await?;
            }
            BackupCommand::Restore { transfer, folder, .. } => {
                let only = folder.as_deref().map(Manifest::unverified).transpose();
                let only =
                    only.map_err(|it| it.with("; leave out the folder to abort any restore"))?;
                restore::abort(&transfer.connect.client().await?, only.as_ref()).await?;
            }
        }
        Ok(Ended::Success)
    }
}

/// Prints what was saved or restored.
fn report(transfer: &Transfer, manifest: &Manifest) {
    transfer.bar.finish_and_clear();
    report_contents(manifest);
    note!("{} in {:.1} s", HumanBytes(manifest.bytes()), transfer.bar.elapsed().as_secs_f64());
}

fn report_contents(manifest: &Manifest) {
    for saved in &manifest.keyspaces {
        match saved.streams.iter().filter(|file| file.name.starts_with("messages-")).count() {
            0 => note!("{}: {} keys", saved.name, saved.keys()),
            streams => note!("{}: {} keys, {streams} streams", saved.name, saved.keys()),
        }
    }
    manifest.warnings.iter().for_each(|warning| note!("{warning}"));
}
