//! The files of a backup, damaged and interrupted.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use atoll_api::{KeyValue, LoadData};

use super::blocks::{BlockWriter, Recovered, from_millis};
use super::chain::locate;
use super::encryption::Identity;
use super::folder::Folder;
use super::manifest::{
    Base, COMPLETE, DataFile, Key, Manifest, SavedKeyspace, SavedRange, VERSION,
};

const KEYS: [&str; 3] = ["a", "b", "c"];
const FILE: &str = "shard-2";

fn block(key: &'static str) -> LoadData {
    LoadData::Pairs(vec![KeyValue { key: key.into(), value: "v".into(), ..KeyValue::default() }])
}

fn write_backup(folder: &Path) -> Manifest {
    write_backup_to(&Folder::new(folder))
}

fn write_backup_to(folder: &Folder) -> Manifest {
    let mut writer = BlockWriter::create(folder, FILE).unwrap();
    for key in KEYS {
        writer.write(&block(key)).unwrap();
    }
    let file = DataFile::new(FILE.into(), writer.finish().unwrap());
    let ranges = vec![SavedRange { file, end: Some(Key("bound".into())), ..SavedRange::default() }];
    let keyspaces = vec![SavedKeyspace { ranges, ..SavedKeyspace::default() }];
    let mut manifest = Manifest { version: VERSION, keyspaces, ..Manifest::default() };
    manifest.encrypt(folder).unwrap();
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
    let recover = || BlockWriter::recover(&Folder::new(folder.path()), FILE);
    for len in 0..=good.len() {
        // A power loss may leave zeros after the last write.
        fs::write(&path, [&good[..len], &[0; 16]].concat()).unwrap();
        let Ok(Recovered::Partial(mut writer, last)) = recover() else {
            panic!("{len} bytes and zeros are not a complete file");
        };
        for key in KEYS.into_iter().filter(|key| Some(key.as_bytes()) > last.as_deref()) {
            writer.write(&block(key)).unwrap();
        }
        assert_eq!(writer.finish().unwrap(), summary);
        assert_eq!(fs::read(&path).unwrap(), good);
    }
    assert!(matches!(recover(), Ok(Recovered::Complete(all)) if all == summary));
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
    assert_eq!(Manifest::verified(&Folder::new(folder.path())).unwrap().version, 4);
    let pair = |key: &'static str| KeyValue { key: key.into(), ..KeyValue::default() };
    let pairs = vec![(pair("a"), None), (pair("b"), Some(from_millis(9)))];
    let mut writer = BlockWriter::create(&Folder::new(folder.path()), FILE).unwrap();
    writer.write_pairs(pairs.clone()).unwrap();
    let file = &mut manifest.keyspaces[0].ranges[0].file;
    file.summary = writer.finish().unwrap();
    assert_eq!(fs::read(path).unwrap()[8..16], *b"\xfe\x02\0\x09\x01\x02\x01a");
    assert_eq!(file.open(&Folder::new(folder.path())).unwrap().next_pairs().unwrap(), Some(pairs));
    manifest.save_complete(folder.path()).unwrap();
    Manifest::verified(&Folder::new(folder.path())).unwrap();
}

#[test]
fn encrypted_backup_is_checked_and_continued_without_the_private_key() {
    let temporary = tempfile::tempdir().unwrap();
    let [right, wrong] =
        ["right", "wrong"].map(|name| Identity::create_file(&temporary.path().join(name)).unwrap());
    let mut folder = Folder::new(temporary.path()).encrypted_to([right.recipient()]);
    let summary = write_backup_to(&folder).keyspaces[0].ranges[0].file.summary;
    let public = Manifest::verified(&folder).unwrap();
    assert_eq!((public.version, public.keyspaces[0].keys()), (4, 3));
    assert!(public.keyspaces[0].ranges[0].end.is_none());
    let recovered = BlockWriter::recover(&folder, FILE);
    assert!(matches!(recovered, Ok(Recovered::Complete(all)) if all == summary));

    folder.identities = vec![wrong];
    let error = Manifest::verified(&folder).unwrap_err().to_string();
    assert!(error.contains(&format!("is encrypted to {}", right.recipient())), "{error}");
    folder.identities.push(right);
    let range = Manifest::verified(&folder).unwrap().keyspaces.remove(0).ranges.remove(0);
    assert_eq!(range.end.unwrap().0, "bound");
    assert_eq!(range.file.open(&folder).unwrap().next_block().unwrap(), Some(block("a")));

    // The first block is changed together with its checksum.
    let mut bytes = fs::read(folder.join(FILE)).unwrap();
    let end = 8 + u32::from_le_bytes(*bytes.first_chunk().unwrap()) as usize;
    bytes[end - 20] ^= 1;
    let checksum = atoll_base::checksum::crc32c(&bytes[8..end]);
    bytes[4..8].copy_from_slice(&checksum.to_le_bytes());
    fs::write(folder.join(FILE), &bytes[..end]).unwrap();
    let error = Manifest::verified(&folder).unwrap_err().to_string();
    assert!(error.contains("shard-2: block 1 cannot be decrypted"), "{error}");
    folder.identities.clear();
    let recovered = BlockWriter::recover(&folder, FILE);
    assert!(matches!(recovered, Ok(Recovered::Partial(writer, None)) if writer.is_empty()));
}

/// Writes a link of a chain with one key in each of two shards, which meet at `m`.
fn write_link(folder: &Folder, base: Option<Base>) {
    fs::create_dir(&**folder).unwrap();
    let range = |key: &'static str, start: &'static str, end: Option<&'static str>| {
        let (name, pair) = (
            format!("shard-{key}"),
            KeyValue { key: key.into(), version: 1, ..KeyValue::default() },
        );
        let mut writer = BlockWriter::create(folder, &name).unwrap();
        writer.write_pairs(vec![(pair, None)]).unwrap();
        let file = DataFile::new(name, writer.finish().unwrap());
        let (start, end) = (Key(start.into()), end.map(|end| Key(end.into())));
        SavedRange { file, start, end, ..SavedRange::default() }
    };
    let (ranges, is_incremental) =
        (vec![range("a", "", Some("m")), range("z", "m", None)], base.is_some());
    let keyspaces = vec![SavedKeyspace { ranges, is_incremental, ..SavedKeyspace::default() }];
    let chain_length = 1 + u32::from(is_incremental);
    Manifest { keyspaces, base, chain_length, ..Manifest::default() }
        .save_complete(folder)
        .unwrap();
}

#[test]
fn verify_names_a_misplaced_file_in_any_link_of_a_chain() {
    let parent = tempfile::tempdir().unwrap();
    let [monday, tuesday] = ["monday", "tuesday"].map(|it| Folder::new(parent.path().join(it)));
    write_link(&monday, None);
    write_link(&tuesday, Some(Base { folder: "monday".into(), taken_at: 0 }));
    let mut writer = BlockWriter::create(&monday, "streams").unwrap();
    writer.write(&LoadData::Messages { stream: "log".into(), messages: Vec::new() }).unwrap();
    writer.finish().unwrap();
    for path in [monday.join("shard-a"), tuesday.join("shard-a")] {
        let good = fs::read(&path).unwrap();
        for other in ["shard-z", "streams"] {
            fs::copy(monday.join(other), &path).unwrap();
            let error = Manifest::verified(&tuesday).unwrap_err().to_string();
            assert!(error.contains("day/shard-a"), "{error}");
        }
        fs::write(&path, good).unwrap();
        assert_eq!(Manifest::verified(&tuesday).unwrap().keyspaces[0].keys(), 2);
    }
}

#[test]
fn whole_bucket_is_no_link_of_a_chain() {
    assert!(locate(&Folder::new("s3://a")).is_err() && locate(&Folder::new("s3://a/")).is_err());
    assert_eq!(locate(&Folder::new("s3://a/b")).unwrap(), ("s3://a".into(), "b".into()));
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
