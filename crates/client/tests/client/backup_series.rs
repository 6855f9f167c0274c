//! Which backups a schedule follows, and which it removes.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use atoll_backup_files::blocks::BlockWriter;
use atoll_backup_files::folder::Folder;
use atoll_backup_files::manifest::{Base, DataFile, Manifest, SavedKeyspace, VERSION};
use atoll_backup_files::series::{Owner, Series};
use atoll_client::Revision;
use atoll_client::backup::BackupError;
use atoll_cluster::catalog::schedule::Schedule;
use tempfile::TempDir;

/// A schedule that keeps four backups, in chains of two. Run N is at second N.
struct Location {
    folder: TempDir,
    schedule: Schedule,
}

impl Location {
    fn with(chains: &[&[u64]]) -> Self {
        let [every, keep] = [1, 4].map(Duration::from_secs);
        let schedule = Schedule { name: "own".into(), every, keep, ..Schedule::default() };
        let this = Self { folder: tempfile::tempdir().unwrap(), schedule };
        for chain in chains {
            let mut base = None;
            for run in *chain {
                this.write(&this.name(*run), *run, base.replace(this.name(*run)));
            }
        }
        this
    }

    fn owner(&self) -> Owner<'_> {
        Owner { schedule: &self.schedule, cluster: 1 }
    }

    fn name(&self, run: u64) -> String {
        self.owner().name("time", Revision(run))
    }

    fn path(&self, run: u64) -> PathBuf {
        self.folder.path().join(self.name(run))
    }

    fn write(&self, name: &str, second: u64, base: Option<String>) {
        let folder = Folder::new(self.folder.path().join(name));
        fs::create_dir(&*folder).unwrap();
        let summary = BlockWriter::create(&folder, "users").unwrap().finish().unwrap();
        let (users, taken_at) = (Some(DataFile::new("users".into(), summary)), second * 1_000_000);
        let base = base.map(|folder| Base { folder, taken_at: 0 });
        let manifest = Manifest { version: VERSION, taken_at, users, base, ..Manifest::default() };
        manifest.save_complete(&folder).unwrap();
    }

    /// Sets the keyspaces that a backup has, and those that it lacks.
    fn set_keyspaces(&self, run: u64, saved: &[&str], missing: &[&str]) {
        let folder = Folder::new(self.path(run));
        let mut manifest = Manifest::unverified(&folder).unwrap();
        let keyspace = |name: &&str| SavedKeyspace { name: (*name).into(), ..Default::default() };
        manifest.keyspaces = saved.iter().map(keyspace).collect();
        manifest.missing = missing.iter().map(|name| (*name).into()).collect();
        manifest.warnings.clone_from(&manifest.missing);
        manifest.save_complete(&folder).unwrap();
    }

    fn series(&self) -> Series {
        Series::read(self.folder.path()).unwrap()
    }

    /// Returns the runs that are left.
    fn prune(&self, second: u64) -> Result<Vec<u64>, BackupError> {
        self.series().prune(&self.owner(), UNIX_EPOCH + Duration::from_secs(second))?;
        Ok((1..20).filter(|run| self.path(*run).join("users").exists()).collect())
    }
}

#[test]
fn old_backups_are_removed_unless_a_kept_one_needs_them() {
    let location = Location::with(&[&[1, 2], &[3, 4], &[5, 6], &[7, 8], &[9]]);
    assert_eq!(location.prune(6).unwrap(), [1, 2, 3, 4, 5, 6, 7, 8, 9]);
    assert_eq!(location.prune(8).unwrap(), [3, 4, 5, 6, 7, 8, 9]);
    assert!(!location.path(1).exists());
    // The clock has jumped.
    assert_eq!(location.prune(1_000_000).unwrap(), [5, 6, 7, 8, 9]);
}

#[test]
fn last_good_copy_of_a_keyspace_stays_while_a_kept_backup_lacks_it() {
    let location = Location::with(&[&[1], &[2, 3], &[4], &[5], &[6], &[7], &[8], &[9]]);
    // No backup has everything. The newest copy of `late` is damaged.
    (1..=4).for_each(|run| location.set_keyspaces(run, &["late"], &["other"]));
    (5..=9).for_each(|run| location.set_keyspaces(run, &["other"], &["late"]));
    let file = location.path(4).join("users");
    fs::write(&file, vec![0; fs::read(&file).unwrap().len()]).unwrap();
    assert!(location.series().verify_chain(&location.name(4), || {}).is_err());
    location.series().verify_chain(&location.name(3), || {}).unwrap();
    assert_eq!(location.prune(100).unwrap(), [2, 3, 4, 6, 7, 8, 9]);

    // The keyspace is dropped.
    (10..=12).for_each(|run| location.write(&location.name(run), run, None));
    assert_eq!(location.prune(100).unwrap(), [2, 3, 4, 9, 10, 11, 12]);
    location.write(&location.name(13), 13, None);
    assert_eq!(location.prune(100).unwrap(), [10, 11, 12, 13]);
    assert!(!location.path(4).exists());
}

#[test]
fn files_of_others_stay_and_so_does_what_they_need() {
    let location = Location::with(&[&[1, 2], &[3], &[4, 5], &[6, 7]]);
    let other_cluster = Owner { cluster: 2, ..location.owner() }.name("time", Revision(1));
    let others =
        [other_cluster, location.name(1) + ".copy", location.name(1).replace("own", "own2")];
    others.iter().for_each(|name| location.write(name, 1, None));
    location.write("manual", 2, Some(location.name(1)));
    fs::write(location.path(3).join("users.txt"), "notes").unwrap();
    for _ in 0..2 {
        location.series().remove_unfinished(&location.owner(), Revision(8)).unwrap();
        assert_eq!(location.prune(100).unwrap(), [1, 4, 5, 6, 7]);
    }
    assert!(location.path(3).join("users.txt").exists());
    assert!(others.iter().all(|name| location.folder.path().join(name).join("users").exists()));
}

#[test]
fn damaged_and_unfinished_backups_are_not_counted_or_followed() {
    let mut location = Location::with(&[&[1], &[2], &[3, 4], &[5, 6], &[7], &[8]]);
    fs::write(location.path(5).join("users"), "").unwrap();
    for run in [7, 8] {
        let path = location.path(run);
        fs::rename(path.join("backup.json"), path.join("progress.json")).unwrap();
    }
    location.series().remove_unfinished(&location.owner(), Revision(8)).unwrap();
    assert_eq!(location.prune(100).unwrap(), [1, 2, 3, 4, 5, 6, 8]);
    location.series().discard(&location.name(8)).unwrap();
    assert!(!location.path(8).exists());
    // The chain of 4 is long enough, 5 is damaged, and 7 is gone.
    for (good, base) in [(2, Some(2)), (4, None), (5, None), (7, None)] {
        location.schedule.good_backup = Some(location.name(good));
        let base = base.map(|run| location.name(run));
        assert_eq!(location.series().next_base(&location.owner()), base.as_deref());
    }
}

#[test]
fn only_the_last_good_backup_is_followed_and_it_stays() {
    let mut location = Location::with(&[&[1], &[2], &[3], &[4], &[5], &[6]]);
    assert_eq!(location.series().next_base(&location.owner()), None);
    location.schedule.good_backup = Some(location.name(1));
    assert_eq!(location.prune(100).unwrap(), [1, 3, 4, 5, 6]);
    assert_eq!(location.series().next_base(&location.owner()), Some(&*location.name(1)));
}

#[test]
fn unreadable_manifests_do_not_stop_the_removal_for_ever() {
    let location = Location::with(&[&[1], &[2], &[3, 4, 5], &[6], &[7]]);
    location.write("manual", 1, None);
    let manual = location.folder.path().join("manual");
    for folder in [&manual, &location.path(4)] {
        fs::write(folder.join("backup.json"), "{").unwrap();
    }
    assert_eq!(location.prune(100).unwrap(), [1, 2, 3, 4, 5, 6, 7], "4 may need any before it");
    for run in [8, 9] {
        location.write(&location.name(run), run, None);
    }
    assert_eq!(location.prune(100).unwrap(), [6, 7, 8, 9]);
    assert!(!location.path(4).exists() && manual.join("users").exists());
}
