//! Writes one record so that repeating it changes nothing.

use std::time::SystemTime;

use atoll_client::{
    Bytes, Code, Copies, Failure, Keyspace, PutOp, ReadOptions, Revision, Write, when,
};
use atoll_text::record::{Kind, Pair};

/// Whether an earlier run may have written a record.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sent {
    Never,
    Maybe,
}

/// What became of a record.
pub(super) enum Stored {
    /// A value that stays, at this revision.
    Permanent(Revision),
    /// A value that expires, a counter or an element.
    Other,
    /// Its time had passed, and nothing was written.
    Expired,
}

pub(super) async fn store(keyspace: Keyspace, pair: Pair, sent: Sent) -> Result<Stored, Failure> {
    let Pair { key, value, kind, .. } = pair;
    match kind {
        Kind::Value => return put(&keyspace, key, value, sent).await.map(Stored::Permanent),
        Kind::Expiring(time) if time <= SystemTime::now() => return Ok(Stored::Expired),
        Kind::Expiring(time) => Box::pin(put_until(&keyspace, (key, value, time), sent)).await?,
        Kind::Counter => Box::pin(set_counter(keyspace, key, &value)).await?,
        Kind::Element => drop(keyspace.insert(key, value).await?),
    }
    Ok(Stored::Other)
}

async fn put(
    keyspace: &Keyspace,
    key: Bytes,
    value: Bytes,
    sent: Sent,
) -> Result<Revision, Failure> {
    // A leaderless keyspace has no conditions, and no versions that a second put would count.
    if sent == Sent::Never || keyspace.protocol().await?.is_hashed() {
        return Ok(keyspace.put(key, value).await?.revision);
    }
    let same = when::value_is(key.clone(), value.clone());
    Ok(keyspace.txn().when(same).otherwise().put(key, value).commit().await?.revision)
}

async fn put_until(
    keyspace: &Keyspace,
    (key, value, time): (Bytes, Bytes, SystemTime),
    sent: Sent,
) -> Result<(), Failure> {
    if sent == Sent::Maybe {
        let (read, until) = keyspace.get_with_expiry(key.clone(), ReadOptions::default()).await?;
        if until == Some(time) && read.kv.is_some_and(|kv| kv.value == value) {
            return Ok(());
        }
    }
    keyspace.put_op_until(PutOp { key, value, ..PutOp::default() }, time).await.map(drop)
}

/// Adds the difference to the wanted sum. The read asks all replicas, since an addition that it
/// missed would count on top.
async fn set_counter(keyspace: Keyspace, key: Bytes, text: &[u8]) -> Result<(), Failure> {
    let wanted: i128 = String::from_utf8_lossy(text).trim().parse().map_err(|_| {
        let text = format!("the counter is \"{}\", not an integer", text.escape_ascii());
        Failure::new(Code::InvalidArgument, text)
    })?;
    let keyspace = keyspace.copies(Copies::All);
    match wanted.wrapping_sub(keyspace.counter(key.clone()).await?) {
        0 => Ok(()),
        amount => keyspace.write_all(vec![Write::Add { key, amount }]).await.map(drop),
    }
}
