//! Notes on what a backup or an export does not copy. A failed lookup only omits the note.

use atoll_client::{Keys, Keyspace};

use crate::output::note;

pub(crate) async fn note_locks(keyspace: &Keyspace, names: &Keys) {
    if keyspace.locks(names, 1).await.is_ok_and(|locks| !locks.is_empty()) {
        note!(
            "the locks of {} are left out: their holders are not part of a copy",
            keyspace.name()
        );
    }
}

pub(crate) async fn note_streams(keyspace: &Keyspace) {
    if keyspace.streams().await.is_ok_and(|streams| !streams.is_empty()) {
        note!("the streams of {} are left out: atoll backup saves them", keyspace.name());
    }
}
