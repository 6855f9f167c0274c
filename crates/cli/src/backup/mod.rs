//! `atoll backup`: point-in-time backup and restore of keyspaces.

mod from_data;
mod from_etcd;
mod schedule;

use std::path::{Path, PathBuf};
use std::time::Duration;

use atoll_client::backup::{
    self, Backup, BackupError, Contents, Existing, Identity, Interrupted, KeyspaceContents,
    Progress, Recipient, Users,
};
use atoll_client::{AuthMode, Client, Keys};
use atoll_fs::objects::is_url;
use clap::{Args, Subcommand};
use indicatif::{HumanBytes, ProgressBar, ProgressFinish};
use tokio::signal::unix::{SignalKind, signal};

use super::auth::keyspace::note_roles;
use super::connect::ConnectArgs;
use super::exit::{Ended, Problem};
use super::left_out::note_locks;
use super::output::{Format, note, print_line, style};

/// How long an interrupted command may take to remove its temporary files.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);

const ETCD_KEYSPACE: &str = "etcd";

/// `atoll backup`.
#[derive(Args)]
pub struct BackupArgs {
    #[command(subcommand)]
    command: BackupCommand,
}

#[derive(Subcommand)]
enum BackupCommand {
    /// Back up keyspaces online, or resume an interrupted backup
    Create {
        #[command(flatten)]
        transfer: TransferArgs,
        /// Destination folder or s3://BUCKET/FOLDER; must be new, empty, or contain an interrupted backup
        folder: PathBuf,
        #[command(flatten)]
        keyspaces: KeyspaceArgs,
        /// Discard an interrupted backup in the folder and start over
        #[arg(long)]
        restart: bool,
        /// Read these data folders of stopped nodes instead of a cluster; they are not changed
        #[arg(long, value_name = "FOLDER", num_args = 1..)]
        #[arg(conflicts_with_all = ["rate_limit", "keyspace", "exclude"])]
        from_data: Vec<PathBuf>,
        /// Save only what has changed since this backup, which must be in the same parent folder
        #[arg(long, value_name = "PREVIOUS", conflicts_with = "from_data")]
        after: Option<PathBuf>,
        /// Encrypt to this public key (age1...), or to the public keys in this file; may be repeated
        #[arg(long, value_name = "KEY|FILE")]
        encrypt_to: Vec<String>,
    },
    /// Write a new private key for encrypted backups to a file, and print its public key
    Keygen {
        /// The file, which must not exist
        file: PathBuf,
    },
    /// List the backups in a folder, with their times, kinds and sizes
    List {
        /// The folder that holds the folders of the backups, or s3://BUCKET/FOLDER
        location: PathBuf,
        /// Output format
        #[arg(long, short = 'o', value_enum, default_value_t = Format::Table)]
        output: Format,
    },
    /// Have the cluster make backups regularly and remove old ones
    #[command(subcommand)]
    Schedule(schedule::ScheduleCommand),
    /// Check that a backup is complete and undamaged
    Verify {
        /// Folder of the backup, s3://BUCKET/FOLDER, or a file from `etcdctl snapshot save`
        folder: PathBuf,
        #[command(flatten)]
        keys: IdentityArgs,
    },
    /// Restore a backup or some of its keyspaces atomically, or resume an interrupted restore
    Restore {
        #[command(flatten)]
        transfer: TransferArgs,
        /// Folder of the backup, s3://BUCKET/FOLDER, or a file from `etcdctl snapshot save`
        #[arg(required_unless_present = "abort")]
        folder: Option<PathBuf>,
        #[command(flatten)]
        keys: IdentityArgs,
        /// Restore only these keyspaces; users and roles are then added only with --users
        #[arg(long, short = 'k', value_name = "NAME", value_delimiter = ',')]
        #[arg(conflicts_with_all = ["abort", "only_users"])]
        keyspace: Vec<String>,
        /// Restore the one keyspace of --keyspace under this name
        #[arg(long = "as", value_name = "NAME", requires = "keyspace")]
        #[arg(conflicts_with_all = ["abort", "only_users"])]
        new_name: Option<String>,
        /// The keyspace that a snapshot of etcd becomes: the nodes' setting of this name
        #[arg(long, value_name = "NAME", default_value = ETCD_KEYSPACE)]
        etcd_keyspace: String,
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
        /// Restore without the backup's region policies, so that its data may be stored anywhere
        #[arg(long, conflicts_with_all = ["abort", "only_users"])]
        ignore_regions: bool,
        /// Restore a backup that needed a login into a cluster that needs none
        #[arg(long, conflicts_with_all = ["abort", "only_users"])]
        without_auth: bool,
        /// Restore the rest of a backup that lacks keyspaces
        #[arg(long, conflicts_with_all = ["abort", "only_users"])]
        allow_incomplete: bool,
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
    /// Maximum bytes per second, for example 50MiB; 0 is unlimited [default: create yields to writes]
    #[arg(long, value_name = "BYTES", value_parser = atoll_text::quantity::bytes)]
    rate_limit: Option<u64>,
}

#[derive(Args)]
struct KeyspaceArgs {
    /// Save only these keyspaces [default: all]
    #[arg(long, short = 'k', value_name = "NAME", value_delimiter = ',')]
    keyspace: Vec<String>,
    /// Save all keyspaces but these
    #[arg(long, value_name = "NAME", value_delimiter = ',', conflicts_with = "keyspace")]
    exclude: Vec<String>,
}

impl KeyspaceArgs {
    fn apply(&self, backup: Backup) -> Backup {
        let backup = self.keyspace.iter().fold(backup, |backup, name| backup.select(name));
        self.exclude.iter().fold(backup, |backup, name| backup.exclude(name))
    }
}

#[derive(Args)]
struct IdentityArgs {
    /// Decrypt with the private keys in this file, from `backup keygen` or age-keygen; may be repeated
    #[arg(long, value_name = "FILE")]
    identity: Vec<PathBuf>,
}

impl IdentityArgs {
    fn read(&self) -> Result<Vec<Identity>, BackupError> {
        let files = self.identity.iter().map(|path| Identity::read_file(path));
        Ok(files.collect::<Result<Vec<_>, _>>()?.concat())
    }
}

/// Reads the values of `--encrypt-to`, each of which is a public key or a file of public keys.
fn recipients(values: &[String]) -> Result<Vec<Recipient>, Problem> {
    let mut all = Vec::new();
    for value in values {
        let is_key = value.starts_with("age1") || value.starts_with("AGE-") || value.contains(' ');
        if is_key && !Path::new(value).exists() {
            all.push(value.parse().map_err(|why| Problem::usage(format!("--encrypt-to: {why}")))?);
        } else {
            all.extend(Recipient::read_file(Path::new(value))?);
        }
    }
    Ok(all)
}

impl TransferArgs {
    /// If both the cluster and the folder are at fault, the folder's error comes first.
    async fn restoring_client(&self, folder: Option<&Path>) -> Result<Client, Problem> {
        let client = self.connect.client().await;
        folder.filter(|_| client.is_err()).map(backup::verify).transpose()?;
        client
    }

    fn backup(&self, client: &Client, folder: PathBuf, bar: &ProgressBar) -> Backup {
        let bar = bar.clone();
        let show = move |progress: Progress<'_>| match progress {
            Progress::Total(bytes) => {
                bar.set_length(bytes);
                bar.set_style(style("{msg}  {percent} %  {bytes}  {bytes_per_sec}  {eta} left"));
            }
            Progress::Keyspace(name) => bar.set_message(name.to_owned()),
            Progress::Bytes(bytes) => bar.inc(bytes),
            Progress::Note(text) => bar.suspend(|| note!("{text}")),
            _ => {}
        };
        self.rate_limit
            .into_iter()
            .fold(client.backup(folder), Backup::rate_limit)
            .on_progress(show)
    }
}

impl BackupArgs {
    pub(crate) async fn run(mut self) -> Result<Ended, Problem> {
        let etcd_snapshot = match &mut self.command {
            BackupCommand::Verify { folder, .. } if folder.is_file() => {
                Some((folder, ETCD_KEYSPACE))
            }
            BackupCommand::Restore { folder: Some(folder), etcd_keyspace, .. }
                if folder.is_file() =>
            {
                Some((folder, etcd_keyspace.as_str()))
            }
            BackupCommand::Create { folder, .. } if folder.to_str().is_some_and(is_url) => None,
            _ => return self.run_on_folder().await,
        };
        // Handles signals from here on, so that temporary files are removed.
        let listen =
            |kind| signal(kind).map_err(|error| Problem::local("a signal handler", &error));
        let (mut interrupt, mut terminate) =
            (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
        let convert = |(path, keyspace): (&mut PathBuf, &str)| {
            from_etcd::convert(path, keyspace)
                .inspect(|converted| *path = converted.path().to_owned())
        };
        let _converted = etcd_snapshot.map(convert).transpose()?;
        // A task, because its file and S3 calls block.
        let mut task = tokio::spawn(self.run_on_folder());
        let why = tokio::select! {
            biased;
            _ = interrupt.recv() => "interrupted",
            _ = terminate.recv() => "terminated",
            ended = &mut task => return ended.map_err(|error| Problem::local("a task", &error))?,
        };
        task.abort();
        let _ = tokio::time::timeout(CLEANUP_TIMEOUT, task).await;
        Err(Problem::Local(why.to_owned()))
    }

    async fn run_on_folder(self) -> Result<Ended, Problem> {
        if let BackupCommand::Create { transfer, .. } | BackupCommand::Restore { transfer, .. } =
            &self.command
            && transfer.connect.output == Format::Json
        {
            note!("--output has no effect on a backup or restore");
        }
        let bar = ProgressBar::no_length().with_finish(ProgressFinish::AndClear);
        bar.set_style(style("{msg}  {bytes}  {bytes_per_sec}"));
        match self.command {
            BackupCommand::List { location, output } => schedule::list(&location, output)?,
            BackupCommand::Schedule(command) => command.run().await?,
            BackupCommand::Create { folder, from_data, encrypt_to, .. }
                if !from_data.is_empty() =>
            {
                from_data::create(&folder, &from_data, recipients(&encrypt_to)?)?;
            }
            BackupCommand::Create {
                transfer,
                folder,
                keyspaces,
                restart,
                after,
                encrypt_to,
                ..
            } => {
                let earlier = if restart { Interrupted::Restart } else { Interrupted::Continue };
                let recipients = recipients(&encrypt_to)?.into_iter();
                let client = transfer.connect.client_for_reads().await?;
                let backup =
                    recipients.fold(transfer.backup(&client, folder, &bar), Backup::encrypt_to);
                let backup = after.into_iter().fold(keyspaces.apply(backup), Backup::after);
                report_created(&client, &bar, &backup.create(earlier).await?).await;
            }
            BackupCommand::Keygen { file } => {
                print_line(Identity::create_file(&file)?.recipient())?
            }
            BackupCommand::Verify { folder, keys } => verify(&folder, &keys.read()?)?,
            BackupCommand::Restore {
                transfer,
                folder: Some(folder),
                keys,
                keyspace,
                new_name,
                replace,
                users,
                only_users,
                ignore_regions,
                without_auth,
                allow_incomplete,
                abort: false,
                ..
            } => {
                if new_name.is_some() && keyspace.len() > 1 {
                    let count = keyspace.len();
                    let text = format!("--as names one keyspace, but --keyspace has {count}");
                    return Err(Problem::usage(text));
                }
                let identities = keys.read()?.into_iter();
                let whole = keyspace.is_empty().then_some(folder.as_path());
                let client = transfer.restoring_client(whole).await?;
                let backup =
                    identities.fold(transfer.backup(&client, folder, &bar), Backup::identity);
                let backup = keyspace.iter().fold(backup, |backup, saved| {
                    backup.select_as(saved, new_name.as_ref().unwrap_or(saved))
                });
                let backup = if ignore_regions { backup.ignore_regions() } else { backup };
                let backup = if without_auth { backup.without_auth() } else { backup };
                let backup = if allow_incomplete { backup.allow_incomplete() } else { backup };
                let users = if users { Users::Always } else { Users::IntoNewCluster };
                let existing = if replace { Existing::Replace } else { Existing::Refuse };
                match only_users {
                    true => backup.restore_users().await?,
                    false => report(&bar, &backup.restore(existing, users).await?),
                }
                note_if_users_are_off(&client).await;
                if let Some(name) = new_name {
                    note_roles(&client, &name).await;
                }
            }
            BackupCommand::Restore { transfer, folder, .. } => {
                abort(&transfer, folder.as_deref()).await?;
            }
        }
        Ok(Ended::Success)
    }
}

fn verify(folder: &Path, identities: &[Identity]) -> Result<(), Problem> {
    let Contents { keyspaces, warnings, missing, excluded, is_encrypted, .. } =
        backup::verify_with(folder, identities)?;
    warnings.iter().for_each(|warning| note!("{warning}"));
    note_excluded(&excluded);
    if !missing.is_empty() {
        let text = format!("the backup is intact, but lacks keyspace {}", missing.join(", "));
        return Err(BackupError::Refused(text).into());
    }
    let keys: u64 = keyspaces.iter().map(|saved| saved.keys).sum();
    let state = if warnings.is_empty() { "complete" } else { "intact, with warnings" };
    match keyspaces.iter().any(|saved| saved.counts_changes) {
        true => note!("{} keyspaces: {state}", keyspaces.len()),
        false => note!("{} keyspaces, {keys} keys: {state}", keyspaces.len()),
    }
    if is_encrypted && identities.is_empty() {
        note!(
            "the backup is encrypted, so only its checksums were checked; --identity decrypts it"
        );
    }
    Ok(())
}

/// A restore may add users without enabling them.
async fn note_if_users_are_off(client: &Client) {
    let has_users = client.newest_catalog().await.is_ok_and(|it| !it.auth().users.is_empty());
    if has_users && matches!(client.auth_mode().await, Ok(AuthMode::Off)) {
        note!("authentication is off in this cluster; `atoll auth enable` turns it on");
    }
}

/// Drops what an interrupted restore has left.
async fn abort(transfer: &TransferArgs, folder: Option<&Path>) -> Result<(), Problem> {
    let aborted = transfer.restoring_client(folder).await?.abort_restore(folder).await;
    let dropped = aborted.map_err(|error| match error {
        BackupError::Local(text) => {
            Problem::Local(text + "; leave out the folder to abort any restore")
        }
        other => other.into(),
    })?;
    note!("dropped {dropped} keyspaces of an interrupted restore");
    Ok(())
}

async fn report_created(client: &Client, bar: &ProgressBar, contents: &Contents) {
    report(bar, contents);
    if let Some(base) = &contents.base {
        note!("this is an incremental backup: keep {base} beside it");
    }
    for saved in &contents.keyspaces {
        note_locks(&client.keyspace(&saved.name), &Keys::all()).await;
    }
}

/// Prints what was saved or restored.
fn report(bar: &ProgressBar, contents: &Contents) {
    bar.finish_and_clear();
    report_contents(contents);
    note!("{} in {:.1} s", HumanBytes(contents.bytes), bar.elapsed().as_secs_f64());
}

fn report_contents(contents: &Contents) {
    for KeyspaceContents { name, keys, counts_changes, streams, .. } in &contents.keyspaces {
        let keys = if *counts_changes { format!("{keys} changed") } else { keys.to_string() };
        match streams {
            0 => note!("{name}: {keys} keys"),
            _ => note!("{name}: {keys} keys, {streams} streams"),
        }
    }
    contents.warnings.iter().for_each(|warning| note!("{warning}"));
    note_excluded(&contents.excluded);
}

fn note_excluded(names: &[String]) {
    if !names.is_empty() {
        note!("excluded from the backup: {}", names.join(", "));
    }
}
