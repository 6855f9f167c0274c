//! Reads a snapshot of etcd: a database file of bbolt, followed by its SHA-256.
//!
//! The file is a sequence of pages. The newer of two meta pages names the root of a B+tree of
//! buckets, and each bucket is such a tree again; a small one is stored inside its value. Numbers
//! are little endian.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;

use digest_io::IoWrapper;
use sha2::{Digest, Sha256};

const MAGIC: u64 = 0xED0C_DAED;
const VERSION: u64 = 2;
/// The size of a page header, of an element header, and of a bucket header.
const HEADER_BYTES: usize = 16;
const HASH_BYTES: u64 = 32;
/// Every page size is a multiple of it.
const PAGE_BYTES_MIN: u64 = 512;
const BRANCH: u64 = 0x01;
const LEAF: u64 = 0x02;

/// Takes a key, its value, and the value's offset in the file.
pub(super) type Visitor<'a> = &'a mut dyn FnMut(&[u8], &[u8], u64) -> io::Result<()>;

/// A snapshot whose checksum is right.
pub(super) struct Database {
    pub(super) file: File,
    pub(super) hash: [u8; 32],
    bytes: u64,
    page_bytes: u64,
    root: u64,
}

impl Database {
    pub(super) fn open(file: File) -> io::Result<Self> {
        let (size, mut first) = (file.metadata()?.len(), [0; 32]);
        let is_bbolt = file.read_exact_at(&mut first, 0).is_ok() && number(&first, 16, 4)? == MAGIC;
        if !is_bbolt {
            return Err(invalid("it is neither a folder nor a snapshot of etcd"));
        }
        if size % PAGE_BYTES_MIN != HASH_BYTES {
            return Err(invalid(
                "it does not end with a checksum, so it is truncated or was copied from etcd's \
                 data folder: use etcdctl snapshot save",
            ));
        }
        let (bytes, mut hash) = (size - HASH_BYTES, [0; 32]);
        let mut sum = IoWrapper(Sha256::new());
        io::copy(&mut (&file).take(bytes), &mut sum)?;
        file.read_exact_at(&mut hash, bytes)?;
        if sum.0.finalize()[..] != hash {
            return Err(invalid("it is damaged: its checksum is wrong"));
        }
        let (version, page_bytes) = (number(&first, 20, 4)?, number(&first, 24, 4)?);
        if version != VERSION || page_bytes < PAGE_BYTES_MIN {
            let text = format!("it has bbolt version {version} and pages of {page_bytes} bytes");
            return Err(invalid(text));
        }
        let database = Self { file, hash, bytes, page_bytes, root: 0 };
        let meta = |page| database.node(page).and_then(|it| Ok((number(&it, 64, 8)?, it)));
        let (_, newest) = meta(0)?.max(meta(1)?);
        Ok(Self { root: number(&newest, 32, 8)?, ..database })
    }

    /// Visits the pairs of a bucket in the order of their keys. A missing bucket has none.
    pub(super) fn scan(&self, bucket: &str, visit: Visitor<'_>) -> io::Result<()> {
        self.scan_tree(self.root, &mut |name, value, offset| match (
            name == bucket.as_bytes(),
            number(value, 0, 8)?,
        ) {
            (false, _) => Ok(()),
            (true, 0) => {
                let inline = value.get(HEADER_BYTES..).unwrap_or_default();
                scan_leaf(inline, offset + HEADER_BYTES as u64, visit)
            }
            (true, root) => self.scan_tree(root, visit),
        })
    }

    fn scan_tree(&self, root: u64, visit: Visitor<'_>) -> io::Result<()> {
        let (mut pages, mut bytes_left) = (vec![root], self.bytes);
        while let Some(page) = pages.pop() {
            let node = self.node(page)?;
            // Only a tree with a cycle is larger than its file.
            bytes_left = bytes_left.checked_sub(node.len() as u64).ok_or_else(malformed)?;
            if number(&node, 8, 2)? != BRANCH {
                scan_leaf(&node, page * self.page_bytes, visit)?;
                continue;
            }
            for element in elements(&node)?.rev() {
                pages.push(number(&node, element + 8, 8)?);
            }
        }
        Ok(())
    }

    /// Reads a page with those that it overflows into.
    fn node(&self, page: u64) -> io::Result<Vec<u8>> {
        let (pages, mut header) = (self.bytes / self.page_bytes, [0; HEADER_BYTES]);
        let left = pages.checked_sub(page).ok_or_else(malformed)?;
        self.file.read_exact_at(&mut header, page * self.page_bytes)?;
        let count = Some(number(&header, 12, 4)? + 1).filter(|count| *count <= left);
        let mut node = vec![0; (count.ok_or_else(malformed)? * self.page_bytes) as usize];
        self.file.read_exact_at(&mut node, page * self.page_bytes)?;
        Ok(node)
    }
}

fn scan_leaf(node: &[u8], offset: u64, visit: Visitor<'_>) -> io::Result<()> {
    if number(node, 8, 2)? != LEAF {
        return Err(malformed());
    }
    for element in elements(node)? {
        let field = |at| number(node, element + at, 4).map(|it| it as usize);
        let key = element + field(4)?;
        let value = key + field(8)?;
        let part = |range| node.get(range).ok_or_else(malformed);
        visit(part(key..value)?, part(value..value + field(12)?)?, offset + value as u64)?;
    }
    Ok(())
}

/// The positions of a node's element headers.
fn elements(node: &[u8]) -> io::Result<impl DoubleEndedIterator<Item = usize>> {
    Ok((1..=number(node, 10, 2)? as usize).map(|index| index * HEADER_BYTES))
}

fn number(bytes: &[u8], at: usize, length: usize) -> io::Result<u64> {
    let digits = bytes.get(at..at + length).ok_or_else(malformed)?;
    Ok(digits.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
}

fn malformed() -> io::Error {
    invalid("it is damaged: a page is malformed")
}

pub(super) fn invalid(cause: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, cause.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_etcd_snapshot() {
        let page = |fields: &[(usize, &[u8])]| {
            let mut page = vec![0; PAGE_BYTES_MIN as usize];
            for (at, bytes) in fields {
                page[*at..at + bytes.len()].copy_from_slice(bytes);
            }
            page
        };
        let meta = page(&[(16, &MAGIC.to_le_bytes()), (20, &[2]), (24, &[0, 2]), (32, &[2])]);
        // A branch points to a leaf with the bucket `key`, which is stored inside its value.
        let branch = page(&[(8, &[1, 0, 1]), (24, &[3])]);
        let element = |key, value| [0, 16, key, value].map(u32::to_le_bytes).concat();
        let leaf = page(&[
            (8, &[2, 0, 1]),
            (16, &element(3, 50)),
            (32, b"key"),
            (59, &[2, 0, 1]),
            (67, &element(1, 1)),
            (83, b"kv"),
        ]);
        let file = tempfile::NamedTempFile::new().unwrap();
        // Only the first 96 bytes of each page have a meaning, so only those are mutated.
        let sample = [&meta, &meta, &branch, &leaf].map(|page| &page[..96]).concat();
        atoll_fuzz::check_from([sample], |bytes| {
            let pages: Vec<u8> = bytes.chunks(96).flat_map(|start| page(&[(0, start)])).collect();
            std::fs::write(&file, [&pages[..], &Sha256::digest(&pages)].concat())?;
            Database::open(file.reopen()?)?.scan("key", &mut |_, _, _| Ok(()))
        });
    }
}
