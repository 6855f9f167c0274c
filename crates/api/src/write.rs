//! The encoding of an update's writes.

use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{Incarnation, NodeId, ReplicaId, Timestamp, VersionVector};
use bytes::Bytes;

use crate::command_codec::{decode_end, encode_end};
use crate::query::KeyEnd;
use crate::version::VersionId;

/// One write to a leaderless shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Write {
    /// Adds a version.
    Put {
        /// The key.
        key: Bytes,
        /// The value.
        value: Bytes,
        /// Which versions it replaces.
        replaces: Replaces,
    },
    /// Removes versions. With [`Replaces::All`] it also deletes counters and sets.
    Delete {
        /// The first key.
        key: Bytes,
        /// Where the range ends.
        end: KeyEnd,
        /// Which versions it removes.
        replaces: Replaces,
    },
    /// Adds to a counter.
    Add {
        /// The counter.
        key: Bytes,
        /// May be negative.
        amount: i128,
    },
    /// Inserts an element into a set.
    Insert {
        /// The set.
        key: Bytes,
        /// The element.
        element: Bytes,
    },
    /// Removes an element from a set. A concurrent insert wins.
    Remove {
        /// The set.
        key: Bytes,
        /// The element.
        element: Bytes,
    },
}

impl Write {
    /// A put that replaces all versions that its replica has.
    #[must_use]
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self::Put { key: key.into(), value: value.into(), replaces: Replaces::All }
    }

    /// A delete of all versions that its replica has.
    #[must_use]
    pub fn delete(key: impl Into<Bytes>) -> Self {
        Self::Delete { key: key.into(), end: KeyEnd::Single, replaces: Replaces::All }
    }

    /// Its key, or the first one of its range.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        let (Self::Put { key, .. }
        | Self::Delete { key, .. }
        | Self::Add { key, .. }
        | Self::Insert { key, .. }
        | Self::Remove { key, .. }) = self;
        key
    }

    /// Where its range ends.
    #[must_use]
    pub fn end(&self) -> KeyEnd {
        match self {
            Self::Delete { end, .. } => end.clone(),
            _ => KeyEnd::Single,
        }
    }

    /// The versions that its writer had read, if it replaces only those.
    #[must_use]
    pub fn context(&self) -> Option<&[VersionId]> {
        match self {
            Self::Put { replaces: Replaces::These(versions), .. }
            | Self::Delete { replaces: Replaces::These(versions), .. } => Some(versions),
            _ => None,
        }
    }

    /// An upper bound of its bytes in an update.
    #[must_use]
    pub fn cost(&self) -> usize {
        let data = match self {
            Self::Put { value: data, .. }
            | Self::Delete { end: KeyEnd::Until(data), .. }
            | Self::Insert { element: data, .. }
            | Self::Remove { element: data, .. } => data.len(),
            Self::Delete { .. } | Self::Add { .. } => 0,
        };
        self.key().len() + data + self.context().map_or(0, <[_]>::len) * 36 + 32
    }
}

/// Which versions of a key a write removes. Those that its origin did not have always stay.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Replaces {
    /// All versions that its origin had.
    All,
    /// Only the versions that the writer had read.
    These(Vec<VersionId>),
}

/// A write as an update stores it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LoggedWrite {
    /// The write.
    pub write: Write,
    /// When the version of a put expires.
    pub expires_at: Option<Timestamp>,
    /// Set for a delete that also deletes the counters and sets of its range.
    pub collections: Option<DeletedCollections>,
    /// Whether an addition stores its origin's sum even if that is zero. Since format 6.
    pub keeps_zero: bool,
}

impl From<Write> for LoggedWrite {
    fn from(write: Write) -> Self {
        Self { write, expires_at: None, collections: None, keeps_zero: false }
    }
}

/// What the origin of a delete has read of its counters. Sets need nothing of this kind, because
/// each insert is a version of its own. Since format 5.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeletedCollections {
    /// The updates that the origin had applied. Their additions are deleted.
    pub observed: VersionVector,
    /// The counters, each with the sums of those additions.
    pub counters: Vec<(Bytes, Sums)>,
}

impl DeletedCollections {
    /// An upper bound of its bytes in an update.
    #[must_use]
    pub fn cost(&self) -> usize {
        let counters = self.counters.iter().map(|(key, sums)| key.len() + sums.len() * 40 + 8);
        self.observed.iter().count() * 30 + counters.sum::<usize>() + 8
    }
}

/// For each origin, the sum of all that it has ever added to a counter, unless that is zero.
pub type Sums = Vec<(ReplicaId, i128)>;

/// Opcodes of writes. Never reuse one.
const PUT: u8 = 1;
const DELETE: u8 = 2;
const ADD: u8 = 3;
const INSERT: u8 = 4;
const REMOVE: u8 = 5;
/// Since format 3.
const EXPIRING_PUT: u8 = 6;
/// Since format 5.
const DELETE_WITH_COLLECTIONS: u8 = 7;
/// Since format 6.
const ADD_KEEPING_ZERO: u8 = 8;
/// Set where a list of versions follows.
const WITH_VERSIONS: u8 = 0x80;

/// Gathers the writes of one turn.
#[derive(Debug)]
pub struct WritesWriter {
    w: Writer,
    count: u32,
}

impl WritesWriter {
    /// Starts an empty update with this stamp.
    #[must_use]
    pub fn new(stamp: u64) -> Self {
        let mut w = Writer::with_capacity(256);
        w.varint(stamp);
        Self { w, count: 0 }
    }

    /// Adds a write.
    pub fn push(&mut self, write: &Write) {
        let w = &mut self.w;
        match write {
            Write::Put { key, value, replaces } => {
                write_kind(w, PUT, replaces);
                w.bytes(key).bytes(value);
            }
            Write::Delete { key, end, replaces } => {
                write_kind(w, DELETE, replaces);
                encode_end(end, w.bytes(key));
            }
            Write::Add { key, amount } => write_amount(w.u8(ADD).bytes(key), *amount),
            Write::Insert { key, element } => {
                w.u8(INSERT).bytes(key).bytes(element);
            }
            Write::Remove { key, element } => {
                w.u8(REMOVE).bytes(key).bytes(element);
            }
        }
        self.count += 1;
    }

    /// Adds a write with all that an update stores about it.
    pub fn push_logged(&mut self, logged: &LoggedWrite) {
        let w = &mut self.w;
        match (&logged.write, logged.expires_at, &logged.collections) {
            (Write::Put { key, value, replaces }, Some(time), _) => {
                write_kind(w, EXPIRING_PUT, replaces);
                w.bytes(key).bytes(value).varint(time.0);
            }
            (Write::Delete { key, end, replaces }, _, Some(collections)) => {
                write_kind(w, DELETE_WITH_COLLECTIONS, replaces);
                encode_end(end, w.bytes(key));
                collections.observed.write(w);
                w.list(&collections.counters, |(key, sums), w| write_sums(w.bytes(key), sums));
            }
            (Write::Add { key, amount }, ..) if logged.keeps_zero => {
                write_amount(w.u8(ADD_KEEPING_ZERO).bytes(key), *amount);
            }
            (write, ..) => return self.push(write),
        }
        self.count += 1;
    }

    /// Bytes so far.
    #[must_use]
    pub fn len(&self) -> usize {
        self.w.len()
    }

    /// True before a write was added.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The body of an update.
    #[must_use]
    pub fn finish(self) -> Bytes {
        Bytes::from(self.w.finish())
    }
}

fn write_kind(w: &mut Writer, kind: u8, replaces: &Replaces) {
    match replaces {
        Replaces::All => w.u8(kind),
        Replaces::These(versions) => w.u8(kind | WITH_VERSIONS).list(versions, VersionId::write),
    };
}

/// The stamp and the writes in the body of an update.
///
/// # Errors
/// [`DecodeError`] if the encoding is malformed or unknown to this build.
pub fn read_writes(body: Bytes) -> Result<(u64, Vec<LoggedWrite>), DecodeError> {
    let mut r = Reader::new(body);
    let stamp = r.varint("stamp of an update")?;
    let mut writes = Vec::new();
    while r.remaining() > 0 {
        let kind = r.u8("kind of a write")?;
        let replaces = match kind & WITH_VERSIONS {
            0 => Replaces::All,
            _ => Replaces::These(r.list("versions replaced", VersionId::read)?),
        };
        let key = r.bytes("key of a write")?;
        let opcode = kind & !WITH_VERSIONS;
        let write = match opcode {
            PUT | EXPIRING_PUT => Write::Put { key, value: r.bytes("value of a put")?, replaces },
            DELETE | DELETE_WITH_COLLECTIONS => {
                Write::Delete { key, end: decode_end(&mut r, "end of a delete")?, replaces }
            }
            ADD | ADD_KEEPING_ZERO => Write::Add { key, amount: read_amount(&mut r)? },
            INSERT => Write::Insert { key, element: r.bytes("element")? },
            REMOVE => Write::Remove { key, element: r.bytes("element")? },
            _ => return Err(unknown("kind of a write", kind)),
        };
        let mut logged = LoggedWrite::from(write);
        match opcode {
            EXPIRING_PUT => logged.expires_at = Some(Timestamp(r.varint("expiry of a put")?)),
            DELETE_WITH_COLLECTIONS => logged.collections = Some(read_collections(&mut r)?),
            ADD_KEEPING_ZERO => logged.keeps_zero = true,
            _ => {}
        }
        writes.push(logged);
    }
    Ok((stamp, writes))
}

fn read_collections(r: &mut Reader) -> Result<DeletedCollections, DecodeError> {
    let observed = VersionVector::read(r)?;
    let counters = r.list("deleted counters", |r| Ok((r.bytes("counter")?, read_sums(r)?)))?;
    Ok(DeletedCollections { observed, counters })
}

/// Appends a count, then node, incarnation and amount of each sum.
pub fn write_sums(w: &mut Writer, sums: &[(ReplicaId, i128)]) {
    w.list(sums, |(origin, sum), w| {
        write_amount(w.varint(origin.node.0).varint(origin.incarnation.0), *sum);
    });
}

/// Reads what [`write_sums`] wrote.
///
/// # Errors
/// [`DecodeError`] if the encoding is malformed.
pub fn read_sums(r: &mut Reader) -> Result<Sums, DecodeError> {
    r.list("sums of a counter", |r| {
        let node = NodeId(r.varint("node of a sum")?);
        let incarnation = Incarnation(r.varint("incarnation of a sum")?);
        Ok((ReplicaId { node, incarnation }, read_amount(r)?))
    })
}

/// Zigzag encoding; the low and the high half as varints.
pub fn write_amount(w: &mut Writer, amount: i128) {
    let zigzag = ((amount << 1) ^ (amount >> 127)).cast_unsigned();
    w.varint(zigzag as u64).varint((zigzag >> 64) as u64);
}

#[doc(hidden)]
pub fn read_amount(r: &mut Reader) -> Result<i128, DecodeError> {
    let zigzag = u128::from(r.varint("amount")?) | (u128::from(r.varint("amount")?) << 64);
    Ok((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_have_the_documented_bytes() {
        let origin = ReplicaId { node: NodeId(3), incarnation: Incarnation(9) };
        let seen = Replaces::These(vec![VersionId { origin, number: 4, part: 1 }]);
        let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
        let all = Replaces::All;
        let writes = vec![
            Write::Put { key: bytes("k"), value: bytes("v"), replaces: all.clone() },
            Write::Put { key: bytes("k"), value: bytes(""), replaces: seen },
            Write::Delete { key: bytes("a"), end: KeyEnd::Single, replaces: all.clone() },
            Write::Delete {
                key: bytes("a"),
                end: KeyEnd::Until(bytes("b")),
                replaces: all.clone(),
            },
            Write::Delete { key: bytes(""), end: KeyEnd::ToEnd, replaces: all },
            Write::Add { key: bytes("c"), amount: -2 },
            Write::Insert { key: bytes("s"), element: bytes("e") },
            Write::Remove { key: bytes("s"), element: bytes("e") },
        ];
        let mut w = WritesWriter::new(300);
        let mut writes: Vec<_> = writes.into_iter().map(LoggedWrite::from).collect();
        writes
            .push(LoggedWrite { expires_at: Some(Timestamp(100)), ..Write::put("k", "v").into() });
        let mut observed = VersionVector::EMPTY;
        observed.advance(origin, 4);
        let counters = vec![(bytes("c"), vec![(origin, -2)])];
        let collections = Some(DeletedCollections { observed, counters });
        writes.push(LoggedWrite { collections, ..Write::delete("c").into() });
        let add = Write::Add { key: bytes("c"), amount: 2 };
        writes.push(LoggedWrite { keeps_zero: true, ..add.into() });
        writes.iter().for_each(|write| w.push_logged(write));
        let body = w.finish();
        #[rustfmt::skip]
        let expected = [
            0xac, 2,
            1, 1, b'k', 1, b'v',
            0x81, 1, 3, 9, 4, 1, 1, b'k', 0,
            2, 1, b'a', 0,
            2, 1, b'a', 1, 1, b'b',
            2, 0, 2,
            3, 1, b'c', 3, 0,
            4, 1, b's', 1, b'e',
            5, 1, b's', 1, b'e',
            6, 1, b'k', 1, b'v', 100,
            7, 1, b'c', 0, 1, 3, 9, 4, 1, 1, b'c', 1, 3, 9, 3, 0,
            8, 1, b'c', 4, 0,
        ];
        assert_eq!(body[..], expected);
        assert_eq!(read_writes(body.clone()), Ok((300, writes)));
        for end in 3..body.len() {
            // Truncated input gives an error or a shorter list, never a panic.
            let _ = read_writes(body.slice(..end));
        }
        assert!(read_writes(Bytes::from_static(&[1, 9, 0])).is_err());
    }

    #[test]
    fn fuzz_writes() {
        atoll_fuzz::check(read_writes);
    }
}
