//! Writes a database file of bbolt, etcd's storage library, from sorted pairs.
//!
//! The file is a sequence of pages: two meta pages, an empty free list, then a B+tree per bucket
//! and one that names the buckets. Each tree is built from its leaves upwards. A node is a page
//! header, one element header per entry, then keys and values; a large one overflows into the
//! following pages. Numbers are little endian.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use bytes::BufMut;

const PAGE_BYTES: usize = 4096;
/// The size of a page header, and of an element header.
const HEADER_BYTES: usize = 16;
const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
const FREE_LIST_PAGE: u64 = 2;

const BRANCH: u16 = 0x01;
const LEAF: u16 = 0x02;
const META: u16 = 0x04;
const FREE_LIST: u16 = 0x10;

/// A key and its value.
pub(super) type Pair = (Vec<u8>, Vec<u8>);
/// The first key of a node, and its page.
type Child = (Vec<u8>, u64);

/// What the values of a leaf are; the number is the flag of its elements.
#[derive(Clone, Copy)]
enum Values {
    Data = 0,
    Buckets = 1,
}

/// A database that is being written.
pub(super) struct BoltWriter {
    file: File,
    next_page: u64,
    buckets: Vec<Pair>,
}

impl BoltWriter {
    pub(super) fn new(file: File) -> Self {
        Self { file, next_page: FREE_LIST_PAGE + 1, buckets: Vec::new() }
    }

    /// Adds a bucket. Its pairs must be sorted by key.
    pub(super) fn bucket(
        &mut self,
        name: &str,
        pairs: impl IntoIterator<Item = io::Result<Pair>>,
    ) -> io::Result<()> {
        let mut children = Vec::new();
        let (mut leaf, mut leaf_bytes) = (Vec::new(), HEADER_BYTES);
        for pair in pairs {
            let pair = pair?;
            let bytes = HEADER_BYTES + pair.0.len() + pair.1.len();
            if leaf_bytes + bytes > PAGE_BYTES && !leaf.is_empty() {
                children.push(self.leaf(&std::mem::take(&mut leaf), Values::Data)?);
                leaf_bytes = HEADER_BYTES;
            }
            leaf_bytes += bytes;
            leaf.push(pair);
        }
        children.push(self.leaf(&leaf, Values::Data)?);
        while children.len() > 1 {
            // Equal shares: bbolt requires at least two children in every branch.
            let (count, nodes) = (children.len(), children.len().div_ceil(100));
            let share = |node: usize| &children[node * count / nodes..(node + 1) * count / nodes];
            children =
                (0..nodes).map(|node| self.branch(share(node))).collect::<io::Result<_>>()?;
        }
        self.buckets.push((name.into(), bucket_header(children[0].1)));
        Ok(())
    }

    /// Writes the list of buckets and the meta pages. The file's position stays at its start.
    pub(super) fn finish(mut self) -> io::Result<File> {
        let mut buckets = std::mem::take(&mut self.buckets);
        buckets.sort();
        let (_, root) = self.leaf(&buckets, Values::Buckets)?;
        self.write_at(FREE_LIST_PAGE, FREE_LIST, 0, &[])?;
        for page in 0..2 {
            let mut meta = [MAGIC, VERSION, PAGE_BYTES as u32, 0].map(u32::to_le_bytes).concat();
            meta.extend(bucket_header(root));
            let transaction = page;
            meta.extend(
                [FREE_LIST_PAGE, self.next_page, transaction].map(u64::to_le_bytes).concat(),
            );
            meta.put_u64_le(atoll_runtime::fnv::fnv1a(&meta));
            self.write_at(page, META, 0, &meta)?;
        }
        Ok(self.file)
    }

    fn leaf(&mut self, pairs: &[Pair], values: Values) -> io::Result<Child> {
        let (mut body, mut data) = (Vec::new(), Vec::<u8>::new());
        for (index, (key, value)) in pairs.iter().enumerate() {
            let offset = (pairs.len() - index) * HEADER_BYTES + data.len();
            for field in [values as usize, offset, key.len(), value.len()] {
                body.put_u32_le(field as u32);
            }
            data.extend(key);
            data.extend(value);
        }
        body.extend(data);
        let first = pairs.first().map(|(key, _)| key.clone()).unwrap_or_default();
        Ok((first, self.append(LEAF, pairs.len(), &body)?))
    }

    fn branch(&mut self, children: &[Child]) -> io::Result<Child> {
        let (mut body, mut keys) = (Vec::new(), Vec::<u8>::new());
        for (index, (key, page)) in children.iter().enumerate() {
            body.put_u32_le(((children.len() - index) * HEADER_BYTES + keys.len()) as u32);
            body.put_u32_le(key.len() as u32);
            body.put_u64_le(*page);
            keys.extend(key);
        }
        body.extend(keys);
        Ok((children[0].0.clone(), self.append(BRANCH, children.len(), &body)?))
    }

    /// Writes a node behind the others and returns its page.
    fn append(&mut self, kind: u16, count: usize, body: &[u8]) -> io::Result<u64> {
        let page = self.next_page;
        self.next_page += self.write_at(page, kind, count, body)?;
        Ok(page)
    }

    /// Returns the number of pages written.
    fn write_at(&self, page: u64, kind: u16, count: usize, body: &[u8]) -> io::Result<u64> {
        let pages = (HEADER_BYTES + body.len()).div_ceil(PAGE_BYTES);
        let mut bytes = Vec::with_capacity(pages * PAGE_BYTES);
        bytes.put_u64_le(page);
        bytes.put_u16_le(kind);
        bytes.put_u16_le(count as u16);
        bytes.put_u32_le(pages as u32 - 1);
        bytes.extend(body);
        bytes.resize(pages * PAGE_BYTES, 0);
        self.file.write_all_at(&bytes, page * PAGE_BYTES as u64)?;
        Ok(pages as u64)
    }
}

/// The root page of a bucket, and its sequence number, which etcd does not use.
fn bucket_header(root: u64) -> Vec<u8> {
    [root, 0].map(u64::to_le_bytes).concat()
}
