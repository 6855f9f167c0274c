//! Finds the largest prefixes of a keyspace, in bounded time and memory.
//!
//! A first pass reads the keys in order, but sets a prefix aside once it fills a whole page, so
//! that a huge one does not hide those after it. Shards that lie within such a prefix count with
//! their measured size. A second pass reads the rest of these prefixes in turns, until time is up.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::Duration;

use atoll_api::{KeyRange, KeyValue};
use atoll_base::{Code, Failure};
use atoll_cluster::quota::Readable;
use atoll_cluster::usage::ClusterUsage;
use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use crate::client::Client;
use crate::kv::keyspace::Keyspace;
use crate::rpc::keys::Keys;

const SEPARATORS: &[u8] = b"/:";
const TIME_MAX: Duration = Duration::from_secs(5);
/// A shard serves no other request while it reads a page, so pages are small.
const PAGE_BYTES: u64 = 256 << 10;
const PAGE_KEYS: u64 = 2000;
/// Prefixes in the result.
const LARGEST_MAX: usize = 20;
/// Prefixes in memory: those that are counted, and as many that are set aside.
const KEPT_MAX: usize = 512;

/// The live keys that begin with one prefix.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct PrefixUsage {
    /// It ends with `/` or `:`. The prefix that was asked for stands for the keys without either.
    pub prefix: Bytes,
    /// The number of keys.
    pub keys: u64,
    /// The bytes of the keys and their values.
    pub bytes: u64,
}

/// The result of [`Client::largest_prefixes`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Prefixes {
    /// Up to 20 prefixes, the largest first.
    pub largest: Vec<PrefixUsage>,
    /// Whether all keys were counted in time. Otherwise the figures are lower bounds.
    pub is_complete: bool,
}

struct Search {
    keyspace: Keyspace,
    usage: ClusterUsage,
    /// The keys without a separator after the prefix that was asked for.
    flat: PrefixUsage,
    /// The last one is being counted.
    counted: Vec<PrefixUsage>,
    /// The prefixes that were set aside, each with the keys that are left to read.
    large: VecDeque<(PrefixUsage, Vec<Keys>)>,
}

impl Client {
    /// Groups the keys below `prefix` that the user may read by what follows up to the next `/` or
    /// `:`, and returns the largest groups. Reads keys and values for at most five seconds.
    ///
    /// # Errors
    /// `NotFound`; `PermissionDenied` if the user may read no key of the keyspace; as
    /// [`Client::keyspace_usage`] and [`Keyspace::get`].
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
    /// for it in client.largest_prefixes("etcd", "/registry/".into()).await?.largest {
    ///     println!("{:?}: {} keys, {} bytes", it.prefix, it.keys, it.bytes);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn largest_prefixes(&self, name: &str, prefix: Bytes) -> Result<Prefixes, Failure> {
        self.prefixes_within(&self.readable().await?, name, prefix).await
    }

    /// As [`Client::largest_prefixes`], for a gateway that knows what its caller may read.
    #[doc(hidden)]
    pub async fn prefixes_within(
        &self,
        readable: &Readable,
        name: &str,
        prefix: Bytes,
    ) -> Result<Prefixes, Failure> {
        let keyspace = self.keyspace(name);
        keyspace.id().await?;
        let Some((_, ranges)) = readable.iter().find(|it| it.0 == name) else {
            let text = format!("usage refused: the user may read no key of keyspace {name}");
            return Err(Failure::new(Code::PermissionDenied, text));
        };
        let asked = Keys::prefix(prefix.clone());
        let ranges = ranges.iter().map(|it| asked.clip(&it.start, it.end.as_ref())).collect();
        let (usage, flat) = (self.usage().await?, PrefixUsage { prefix, ..Default::default() });
        let mut search =
            Search { keyspace, usage, flat, counted: Vec::new(), large: VecDeque::new() };
        let done = timeout_at(Instant::now() + TIME_MAX, search.run(ranges)).await;
        let is_complete = done.ok().transpose()?.is_some();
        Ok(Prefixes { largest: search.largest(), is_complete })
    }
}

impl Search {
    /// Cancel safe: yes.
    async fn run(&mut self, ranges: Vec<Keys>) -> Result<(), Failure> {
        for range in ranges {
            let mut rest = Some(range);
            while let Some(keys) = rest.filter(|it| !it.is_empty()) {
                let (page, more) = read_page(&self.keyspace, keys).await?;
                page.iter().for_each(|kv| self.count(kv));
                rest = more.map(|more| self.skip_large(&page, more));
            }
        }
        while let Some(turn) = self.large.iter().position(|(_, left)| !left.is_empty()) {
            self.large.rotate_left(turn + 1);
            let Some((usage, left)) = self.large.back_mut() else { break };
            let Some(keys) = left.pop() else { break };
            let (page, more) = read_page(&self.keyspace, keys).await?;
            page.iter().for_each(|kv| usage.add(1, size(kv)));
            left.extend(more);
        }
        Ok(())
    }

    fn count(&mut self, kv: &KeyValue) {
        let Some(prefix) = prefix_of(&kv.key, self.flat.prefix.len()) else {
            return self.flat.add(1, size(kv));
        };
        if let Some(last) = self.counted.last_mut().filter(|last| last.prefix == prefix) {
            return last.add(1, size(kv));
        }
        if self.counted.len() == KEPT_MAX {
            self.counted.sort_by_key(|it| Reverse(it.bytes));
            self.counted.truncate(LARGEST_MAX);
        }
        // A copy, because the key shares its buffer with its page.
        let prefix = Bytes::copy_from_slice(prefix);
        self.counted.push(PrefixUsage { prefix, keys: 1, bytes: size(kv) });
    }

    /// Sets the prefix of a page aside if it is the only one. Returns what is left of `rest`.
    fn skip_large(&mut self, page: &[KeyValue], rest: Keys) -> Keys {
        let fills_page = |it: &mut PrefixUsage| {
            let has = |kv: Option<&KeyValue>| kv.is_some_and(|kv| kv.key.starts_with(&it.prefix));
            has(page.first()) && has(page.last()) && self.large.len() < KEPT_MAX
        };
        let Some(mut usage) = self.counted.pop_if(fills_page) else { return rest };
        let own = Keys::prefix(usage.prefix.clone());
        let left = self.add_whole_shards(&mut usage, rest.clip(own.start(), own.end()));
        self.large.push_back((usage, left));
        // A prefix that ends with a separator has an end.
        own.end().map_or(rest.clone(), |end| rest.clip(end, None))
    }

    /// Adds the measured shards that lie within `keys`, and returns the other parts of `keys`.
    fn add_whole_shards(&self, usage: &mut PrefixUsage, keys: Keys) -> Vec<Keys> {
        let catalog = self.keyspace.client().catalog();
        let record = catalog.keyspace(self.keyspace.name()).map(|at| &at.record);
        let Some(record) = record.filter(|it| !it.protocol.is_hashed() && !keys.is_empty()) else {
            return vec![keys];
        };
        let all = KeyRange { start: keys.start().clone(), end: keys.end().cloned() };
        let mut left = Vec::new();
        for shard in catalog.shards_in(record.id, &all.start, all.end.as_deref()) {
            let size = self.usage.shards.get(&shard.shard).and_then(|it| it.size);
            match size.filter(|_| all.includes(&shard.range())) {
                Some(size) => usage.add(size.keys, size.live_bytes),
                None => left.push(keys.clip(&shard.start, shard.end.as_ref())),
            }
        }
        left
    }

    fn largest(self) -> Vec<PrefixUsage> {
        let mut all = self.counted;
        all.extend(self.large.into_iter().map(|(usage, _)| usage));
        all.extend((self.flat.keys > 0).then_some(self.flat));
        // A prefix occurs twice if it was set aside, and the user may read a second part of it.
        all.sort_by(|a, b| a.prefix.cmp(&b.prefix));
        all.dedup_by(|later, first| {
            let is_same = later.prefix == first.prefix;
            if is_same {
                first.add(later.keys, later.bytes);
            }
            is_same
        });
        all.sort_by_key(|it| Reverse(it.bytes));
        all.truncate(LARGEST_MAX);
        all
    }
}

impl PrefixUsage {
    fn add(&mut self, keys: u64, bytes: u64) {
        (self.keys, self.bytes) =
            (self.keys.saturating_add(keys), self.bytes.saturating_add(bytes));
    }
}

/// The first page of `keys`, and the keys after it.
async fn read_page(
    keyspace: &Keyspace,
    keys: Keys,
) -> Result<(Vec<KeyValue>, Option<Keys>), Failure> {
    let scan = keyspace.clone().last_writer_wins().scan(keys);
    let mut scan = scan.shard_by_shard().page_bytes(PAGE_BYTES).page_keys(PAGE_KEYS);
    let Some(page) = scan.next_page().await? else { return Ok((Vec::new(), None)) };
    Ok((page.kvs, scan.remaining().cloned()))
}

fn size(kv: &KeyValue) -> u64 {
    (kv.key.len() + kv.value.len()) as u64
}

/// The key up to its first separator after `skipped` bytes. A separator right there belongs to the
/// next name, as in `/registry/`.
fn prefix_of(key: &[u8], skipped: usize) -> Option<&[u8]> {
    let end = key.iter().skip(skipped + 1).position(|byte| SEPARATORS.contains(byte))?;
    key.get(..skipped + end + 2)
}
