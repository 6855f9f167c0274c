//! The backups that lie side by side in one *location*: which are intact, which the next one can
//! follow, and which a schedule may remove. All calls block.
//!
//! A schedule's backup is the folder `SCHEDULE.TIME.CLUSTER.RUN`. No two runs have the same number,
//! so two nodes never write one folder, and the order of the backups depends on no clock.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, io};

use atoll_base::Revision;
use atoll_base::checksum::crc32c;
use atoll_cluster::catalog::schedule::{CHAIN_MAX, Schedule};

use super::destination::WRITER;
use super::error::{BackupError, refuse_secret};
use crate::blocks::failed;
use crate::folder::Folder;
use crate::manifest::{COMPLETE, IN_PROGRESS, Manifest, TEMPORARY};
use crate::names::is_data_file;

/// A folder with one of these files is a backup. They are removed last, in this order.
const MARKERS: [&str; 4] = [WRITER, TEMPORARY, IN_PROGRESS, COMPLETE];

/// Marks a backup in which a verification has found damage, and holds the error.
const DAMAGED: &str = "damaged";

/// The sizes of a folder's files, by name.
type Files = BTreeMap<String, u64>;

/// The backups in a location.
pub struct Series {
    location: Folder,
    backups: BTreeMap<String, Listed>,
}

/// One backup of a series.
pub struct Listed {
    /// The name of its folder.
    pub name: String,
    /// The moment that it holds; `None` without a readable manifest.
    pub taken_at: Option<SystemTime>,
    /// The backup that it follows, if it is incremental.
    pub base: Option<String>,
    /// The size of its own files.
    pub bytes: u64,
    /// Whether it can be restored, as far as manifests and the sizes of files tell.
    pub state: State,
    /// The keyspaces that it should have and lacks.
    pub missing: Vec<String>,
    /// The keyspaces that were left out on purpose.
    pub excluded: Vec<String>,
    /// The keyspaces that it has.
    keyspaces: BTreeSet<String>,
    /// Whether it has left something out.
    has_warnings: bool,
    /// All files in its folder.
    found: Files,
    /// The names of the files that hold its data.
    files: Vec<String>,
}

/// What is known of a backup without reading its data.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum State {
    /// It has all its files, and so have the backups that it needs.
    Complete,
    /// It is being written, or was interrupted.
    Unfinished,
    /// It can't be restored, for this reason.
    Damaged(String),
}

/// A schedule of one cluster, which removes only the backups that it has named.
pub struct Owner<'a> {
    /// The schedule.
    pub schedule: &'a Schedule,
    /// The unique id of the cluster.
    pub cluster: u64,
}

impl Series {
    /// Lists a folder or `s3://BUCKET/FOLDER`, and reads the manifests.
    ///
    /// # Errors
    /// [`BackupError::Local`] if it can't be listed.
    pub fn read(location: &Path) -> Result<Self, BackupError> {
        refuse_secret(location)?;
        Self { location: Folder::new(location), backups: BTreeMap::new() }.read_again()
    }

    /// Lists the location again, and reads the manifests of the backups that are new or changed.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn read_again(self) -> Result<Self, BackupError> {
        let Self { location, backups: mut known } = self;
        let mut backups = BTreeMap::new();
        for (name, found) in list(&location).map_err(failed("listing", &location))? {
            if MARKERS.iter().any(|it| found.contains_key(*it)) {
                let same = known
                    .remove(&name)
                    .filter(|it| it.state == State::Complete && it.found == found);
                let listed = same.unwrap_or_else(|| Listed::read(&location, name.clone(), found));
                backups.insert(name, listed);
            }
        }
        let mut series = Self { location, backups };
        let complete = series.backups.values().filter(|it| it.state == State::Complete);
        let broken: Vec<_> =
            complete.filter_map(|it| Some((it.name.clone(), series.missing_link(it)?))).collect();
        for (name, why) in broken {
            series.backups.entry(name).and_modify(|it| it.state = State::Damaged(why));
        }
        Ok(series)
    }

    /// The backups, by name.
    pub fn backups(&self) -> impl Iterator<Item = &Listed> {
        self.backups.values()
    }

    /// The backup that the next one follows; `None` if that must be a full one.
    #[must_use]
    pub fn next_base(&self, owner: &Owner<'_>) -> Option<&str> {
        let last = self.backups.get(owner.schedule.good_backup.as_ref()?)?;
        let has_room = (self.chain(last).count() as u64) < owner.schedule.chain_max();
        (has_room && last.state == State::Complete).then_some(last.name.as_str())
    }

    /// Checks every byte of a backup and of those that it needs, and calls `progress` after each
    /// file. It marks the first damaged backup, which is then neither followed nor counted.
    ///
    /// # Errors
    /// [`BackupError::Local`] with the damage.
    pub fn verify_chain(&self, name: &str, progress: impl Fn()) -> Result<(), BackupError> {
        let mut links: Vec<_> =
            self.backups.get(name).iter().flat_map(|it| self.chain(it)).collect();
        // The mark of the oldest damaged link covers the later ones.
        links.reverse();
        for link in links {
            let folder = self.location.at(self.location.join(&link.name));
            let verify = || {
                for file in Manifest::unverified(&folder)?.files() {
                    file.open(&folder)?.summary()?;
                    progress();
                }
                Ok::<_, BackupError>(())
            };
            if let Err(error) = verify() {
                // Without the mark, the next verification finds the damage again.
                let _ = mark_damaged(&folder, &error.to_string());
                return Err(error);
            }
        }
        Ok(())
    }

    /// Removes the backup of a run that has failed, if there is one.
    ///
    /// # Errors
    /// [`BackupError::Local`] if a file can't be removed.
    pub fn discard(&self, name: &str) -> Result<(), BackupError> {
        self.backups.get(name).map_or(Ok(()), |it| self.remove(it))
    }

    /// Removes what the runs before this one have left unfinished.
    ///
    /// # Errors
    /// [`BackupError::Local`] if a file can't be removed.
    pub fn remove_unfinished(
        &self,
        owner: &Owner<'_>,
        before: Revision,
    ) -> Result<(), BackupError> {
        let mut all = self.owned(owner);
        all.retain(|(run, it)| *run < before && it.state == State::Unfinished);
        all.into_iter().try_for_each(|(_, it)| self.remove(it))
    }

    /// Removes the schedule's backups that are too old, unless another backup needs them.
    ///
    /// # Errors
    /// [`BackupError::Local`] if a file can't be removed.
    pub fn prune(&self, owner: &Owner<'_>, now: SystemTime) -> Result<(), BackupError> {
        let (schedule, owned) = (owner.schedule, self.owned(owner));
        // The newest stay whatever their age, so a wrong clock removes no more than a right one.
        let mut complete = owned.iter().filter(|(_, it)| it.state == State::Complete);
        let newest = usize::try_from(schedule.kept_count()).unwrap_or(usize::MAX);
        let Some((oldest_kept, _)) = complete.nth(newest - 1) else { return Ok(()) };
        // A time in the future is from a wrong clock, and must not keep a backup for ever.
        let is_old = |at| now.duration_since(at).unwrap_or_else(|it| it.duration()) > schedule.keep;
        // Newer ones may all lack the same stream, or not say what they lack.
        let whole = owned.iter().find(|(_, it)| it.state == State::Complete && !it.has_warnings);
        let is_past = |it: &Listed| {
            owner.run_of(&it.name).is_some_and(|run| run < *oldest_kept)
                && (it.is_unreadable() || it.taken_at.is_some_and(is_old))
        };
        let last_copies = last_copies(&owned, is_past);
        let is_expired = |it: &Listed| {
            is_past(it)
                && !last_copies.contains(&it.name)
                && schedule.good_backup.as_ref() != Some(&it.name)
                && whole.is_none_or(|(_, whole)| whole.name != it.name)
        };
        let kept = self.backups().filter(|it| !is_expired(it));
        let mut needed: BTreeSet<_> =
            kept.flat_map(|it| self.chain(it)).map(|it| &it.name).collect();
        for (at, (_, backup)) in owned.iter().enumerate() {
            if backup.is_unreadable() && needed.contains(&backup.name) {
                // It may follow any of these.
                let earlier = owned.iter().skip(at).take(CHAIN_MAX as usize);
                needed.extend(earlier.flat_map(|(_, it)| self.chain(it)).map(|it| &it.name));
            }
        }
        // A backup goes before the one that it needs.
        let mut unneeded = owned.iter().filter(|(_, it)| !needed.contains(&it.name));
        unneeded.try_for_each(|(_, it)| self.remove(it))
    }

    /// The schedule's backups with the numbers of their runs, the newest first.
    fn owned(&self, owner: &Owner<'_>) -> Vec<(Revision, &Listed)> {
        let owned = self.backups().filter_map(|it| Some((owner.run_of(&it.name)?, it)));
        let mut all: Vec<_> = owned.collect();
        all.sort_by_key(|(run, _)| std::cmp::Reverse(*run));
        all
    }

    /// The backup and those that it needs, as far as they exist. It ends also if they form a cycle.
    fn chain<'a>(&'a self, backup: &'a Listed) -> impl Iterator<Item = &'a Listed> {
        let base = |it: &&'a Listed| self.backups.get(it.base.as_ref()?);
        std::iter::successors(Some(backup), base).take(self.backups.len())
    }

    fn missing_link(&self, backup: &Listed) -> Option<String> {
        if let Some(link) = self.chain(backup).find(|it| it.state != State::Complete) {
            return Some(format!("it needs {}, which is not complete", link.name));
        }
        let missing = self.chain(backup).last()?.base.as_ref()?;
        Some(format!("it needs {missing}, which is missing"))
    }

    /// Leaves other files in the backup's folder, and then the folder too.
    fn remove(&self, backup: &Listed) -> Result<(), BackupError> {
        let folder = self.location.join(&backup.name);
        let mark = backup.found.contains_key(DAMAGED).then_some(DAMAGED);
        for name in backup.files.iter().map(String::as_str).chain(mark).chain(MARKERS) {
            let path = folder.join(name);
            let removed = match self.location.store() {
                Some(store) => store.delete(&self.location.url(&format!("{}/{name}", backup.name))),
                None => unless_missing(fs::remove_file(&path)).map(drop),
            };
            removed.map_err(failed("removal", &path))?;
        }
        if self.location.store().is_none() {
            let _ = fs::remove_dir(folder);
        }
        Ok(())
    }
}

impl Listed {
    fn read(location: &Folder, name: String, found: Files) -> Self {
        let (bytes, state) = (found.values().sum(), State::Unfinished);
        let files = found.keys().filter(|it| is_data_file(it)).cloned().collect();
        let mut this = Self {
            name,
            taken_at: None,
            base: None,
            bytes,
            state,
            missing: Vec::new(),
            excluded: Vec::new(),
            keyspaces: BTreeSet::new(),
            has_warnings: false,
            found,
            files,
        };
        if !this.found.contains_key(COMPLETE) {
            return this;
        }
        let folder = location.at(location.join(&this.name));
        let manifest = match Manifest::unverified(&folder) {
            Ok(manifest) => manifest,
            Err(error) => return Self { state: State::Damaged(error.to_string()), ..this },
        };
        this.taken_at = UNIX_EPOCH.checked_add(Duration::from_micros(manifest.taken_at));
        (this.state, this.has_warnings) = (State::Complete, !manifest.warnings.is_empty());
        this.files.clear();
        for file in manifest.files() {
            let size = this.found.get(&file.name);
            this.files.extend(size.map(|_| file.name.clone()));
            if size != Some(&file.summary.bytes) {
                this.state =
                    State::Damaged(format!("{} is missing or has another size", file.name));
            }
        }
        if this.found.contains_key(DAMAGED) {
            let why = folder.open(DAMAGED).and_then(|(file, _)| io::read_to_string(file));
            this.state = State::Damaged(why.unwrap_or_else(|_| "a verification failed".to_owned()));
        }
        let Manifest { base, keyspaces, missing, excluded, .. } = manifest;
        let keyspaces = keyspaces.into_iter().map(|it| it.name).collect();
        Self { base: base.map(|base| base.folder), keyspaces, missing, excluded, ..this }
    }

    fn is_unreadable(&self) -> bool {
        self.taken_at.is_none() && self.state != State::Unfinished
    }
}

impl Owner<'_> {
    /// The name of the folder of a run. `time` is only for people, and has no dot.
    #[must_use]
    pub fn name(&self, time: &str, run: Revision) -> String {
        let cluster = crc32c(&self.cluster.to_le_bytes());
        format!("{}.{time}.{cluster:08x}.{}", self.schedule.name, run.0)
    }

    fn run_of(&self, name: &str) -> Option<Revision> {
        let (time, run) =
            (name.split('.').nth(1)?, Revision(name.rsplit('.').next()?.parse().ok()?));
        (name == self.name(time, run)).then_some(run)
    }
}

/// The backups with the last copies of the keyspaces that a backup within `keep` lacks. `owned` has
/// the newest first. A damaged backup may be intact for the keyspace, so it stays too.
fn last_copies<'a>(
    owned: &[(Revision, &'a Listed)],
    is_past: impl Fn(&Listed) -> bool,
) -> BTreeSet<&'a String> {
    let (mut lacking, mut copies) = (BTreeSet::new(), BTreeSet::new());
    let mut lacking_even_damaged = BTreeSet::new();
    for (_, backup) in owned {
        for name in &backup.keyspaces {
            let is_last = lacking_even_damaged.remove(name);
            let is_last_good = backup.state == State::Complete && lacking.remove(name);
            if is_last || is_last_good {
                copies.insert(&backup.name);
            }
        }
        if !is_past(backup) {
            let left_out = backup.missing.iter().chain(&backup.excluded);
            lacking.extend(left_out.clone());
            lacking_even_damaged.extend(left_out);
        }
    }
    copies
}

fn mark_damaged(folder: &Folder, why: &str) -> io::Result<()> {
    match folder.store() {
        Some(store) => store.put(&folder.url(DAMAGED), &mut why.as_bytes()),
        None => fs::write(folder.join(DAMAGED), why),
    }
}

/// The files directly in each folder of the location. Links are not followed.
fn list(location: &Folder) -> io::Result<BTreeMap<String, Files>> {
    let mut folders: BTreeMap<String, Files> = BTreeMap::new();
    if let Some(store) = location.store() {
        let prefix = location.url("");
        for object in store.list(&prefix) {
            let object = object?;
            let path = object.url.strip_prefix(&prefix).and_then(|it| it.split_once('/'));
            if let Some((folder, file)) = path.filter(|(_, file)| !file.contains('/')) {
                folders.entry(folder.to_owned()).or_default().insert(file.to_owned(), object.len);
            }
        }
        return Ok(folders);
    }
    for folder in fs::read_dir(&**location)? {
        let folder = folder?;
        let Some(name) = folder.file_name().to_str().map(str::to_owned) else { continue };
        // Another process may be removing a backup.
        if !unless_missing(folder.file_type())?.is_some_and(|it| it.is_dir()) {
            continue;
        }
        let entries = match unless_missing(fs::read_dir(folder.path())) {
            // Such as `lost+found`.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => None,
            entries => entries?,
        };
        let files = folders.entry(name).or_default();
        for file in entries.into_iter().flatten() {
            let file = file?;
            if let Some(found) = unless_missing(file.metadata())?.filter(fs::Metadata::is_file) {
                files.insert(file.file_name().to_string_lossy().into_owned(), found.len());
            }
        }
    }
    Ok(folders)
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
