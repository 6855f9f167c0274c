//! The files of a backup, damaged and interrupted.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use super::blocks::{BlockWriter, Recovered, from_millis};
use super::folder::Folder;
use super::manifest::{COMPLETE, DataFile, Manifest, SavedKeyspace, SavedRange, VERSION};
use crate::{KeyValue, LoadData};

const KEYS: [&str; 3] = ["a", "b", "c"];
const FILE: &str = "shard-2";

fn block(key: &'static str) -> LoadData {
    LoadData::Pairs(vec![KeyValue { key: key.into(), value: "v".into(), ..KeyValue::default() }])
}

fn write_backup(folder: &Path) -> Manifest {
    let mut writer = BlockWriter::create(folder.join(FILE)).unwrap();
    for key in KEYS {
        writer.write(&block(key)).unwrap();
    }
    let file = DataFile { name: FILE.into(), summary: writer.finish().unwrap() };
    let ranges = vec![SavedRange { file, ..SavedRange::default() }];
    let keyspaces = vec![SavedKeyspace { ranges, ..SavedKeyspace::default() }];
    let manifest = Manifest { version: VERSION, keyspaces, ..Manifest::default() };
    manifest.save_complete(folder).unwrap();
    manifest
}

#[test]
fn verify_names_the_file_with_any_changed_byte() {
    let folder = tempfile::tempdir().unwrap();
    write_backup(folder.path());
    for name in [FILE, COMPLETE] {
        let path = folder.path().join(name);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        let good = fs::read(&path).unwrap();
        let flipped = |at: usize| [&good[..at], &[good[at] ^ 1], &good[at + 1..]].concat();
        let changed = (0..good.len()).flat_map(|at| [flipped(at), good[..at].to_vec()]);
        let without_first_block = good[17..].to_vec();
        for bad in changed.chain([[&good[..], b" "].concat(), without_first_block]) {
            fs::remove_file(&path).unwrap();
            fs::write(&path, bad).unwrap();
            let error = Manifest::verified(&Folder::new(folder.path())).unwrap_err().to_string();
            assert!(error.contains(name), "{error}");
        }
        fs::remove_file(&path).unwrap();
        assert!(
            Manifest::verified(&Folder::new(folder.path())).unwrap_err().to_string().contains(name)
        );
        fs::write(&path, good).unwrap();
        assert_eq!(Manifest::verified(&Folder::new(folder.path())).unwrap().keyspaces[0].keys(), 3);
    }
}

#[test]
fn file_torn_at_any_byte_continues_to_the_same_content() {
    let folder = tempfile::tempdir().unwrap();
    let summary = write_backup(folder.path()).keyspaces[0].ranges[0].file.summary;
    let path = folder.path().join(FILE);
    let good = fs::read(&path).unwrap();
    for len in 0..=good.len() {
        // A power loss may leave zeros after the last write.
        fs::write(&path, [&good[..len], &[0; 16]].concat()).unwrap();
        let Ok(Recovered::Partial(mut writer, last)) = BlockWriter::recover(path.clone()) else {
            panic!("{len} bytes and zeros are not a complete file");
        };
        for key in KEYS.into_iter().filter(|key| Some(key.as_bytes()) > last.as_deref()) {
            writer.write(&block(key)).unwrap();
        }
        assert_eq!(writer.finish().unwrap(), summary);
        assert_eq!(fs::read(&path).unwrap(), good);
    }
    assert!(matches!(BlockWriter::recover(path), Ok(Recovered::Complete(all)) if all == summary));
}

#[test]
fn data_file_keeps_its_bytes() {
    let folder = tempfile::tempdir().unwrap();
    write_backup(folder.path());
    let bytes = fs::read(folder.path().join(FILE)).unwrap();
    assert_eq!(bytes[..17], *b"\x09\0\0\0\xf4\x4e\x97\x63\x01\x01\x01a\x01v\0\0\0");
    assert_eq!(bytes[3 * 17..], *b"\x01\0\0\0\0\0\0\xff\xff");
}

#[test]
fn expiry_times_keep_their_bytes_and_need_version_2() {
    let folder = tempfile::tempdir().unwrap();
    let (mut manifest, path) = (write_backup(folder.path()), folder.path().join(FILE));
    assert_eq!(Manifest::verified(&Folder::new(folder.path())).unwrap().version, 1);
    let pair = |key: &'static str| KeyValue { key: key.into(), ..KeyValue::default() };
    let pairs = vec![(pair("a"), None), (pair("b"), Some(from_millis(9)))];
    let mut writer = BlockWriter::create(path.clone()).unwrap();
    writer.write_pairs(pairs.clone()).unwrap();
    let file = &mut manifest.keyspaces[0].ranges[0].file;
    file.summary = writer.finish().unwrap();
    assert_eq!(fs::read(path).unwrap()[8..16], *b"\xfe\x02\0\x09\x01\x02\x01a");
    assert_eq!(file.open(&Folder::new(folder.path())).unwrap().next_pairs().unwrap(), Some(pairs));
    manifest.save_complete(folder.path()).unwrap();
    assert_eq!(Manifest::verified(&Folder::new(folder.path())).unwrap().version, 2);
}

#[test]
fn fuzz_manifest() {
    let folder = tempfile::tempdir().unwrap();
    let sample = serde_json::to_string(&write_backup(folder.path())).unwrap();
    atoll_fuzz::check_text(&[&sample], |backup| {
        let checksum = atoll_base::checksum::crc32c(backup.as_bytes());
        let text = format!("{{\"crc32c\": {checksum}, \"backup\": {backup}}}\n");
        fs::write(folder.path().join(COMPLETE), text).unwrap();
        Manifest::verified(&Folder::new(folder.path()))
    });
}
