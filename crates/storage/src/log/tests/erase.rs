//! Erasing what has been written.

use super::*;
use crate::disk::Disk as _;

const SECRET: &[u8] = b"a value that must go";

fn has_secret(disk: &MemDisk) -> bool {
    let files = disk.list(Path::new(DIR)).unwrap().into_iter();
    files
        .map(|it| disk.contents(&it).unwrap())
        .any(|it| it.windows(SECRET.len()).any(|it| it == SECRET))
}

#[test]
fn erasure_leaves_no_old_byte_and_keeps_the_rest_through_a_crash() {
    for (count, erasures) in [(1, 1), (1, 3), (150, 1), (400, 2)] {
        let disk = MemDisk::new(count);
        let (mut log, _) = open(&disk);
        log.write(&batch(&[vote(1, 1, 1, 0), vote(2, 3, 2, 0)])).unwrap();
        for index in 1..=count {
            log.write(&batch(&[put(1, index, 1, SECRET)])).unwrap();
            compact(&mut log, 1, index);
        }
        for _ in 0..erasures {
            log.begin_erasure().unwrap();
        }
        assert_eq!(entries(&open(&disk.fork(0)).1.shards[&ShardId(1)].log).len(), 1);
        log.write(&batch(&[put(1, count + 1, 1, b"later")])).unwrap();
        log.maintain().unwrap();
        assert!(has_secret(&disk) && !log.is_erased());
        assert_eq!(log.erasure_pins(), [(ShardId(1), LogIndex(count))]);

        compact(&mut log, 1, count + 1);
        (0..5).for_each(|_| log.maintain().unwrap());
        assert!(log.is_erased() && !has_secret(&disk), "{count} {erasures}");
        disk.crash();
        let shards = open(&disk).1.shards;
        assert_eq!(entries(&shards[&ShardId(1)].log), [entry(count + 1, 1, b"later")]);
        assert_eq!(shards[&ShardId(2)].hard_state.unwrap().term, Term(3));
        assert!(shards.values().all(|it| it.damaged.is_none()));
    }
}
