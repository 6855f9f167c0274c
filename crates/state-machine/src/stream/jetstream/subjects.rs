//! The index by subject of a stream with extras, and searches by filter.
//!
//! The index is in the tree `Messages`, next to the stream's messages, so it moves with them. It
//! has an entry for each message and a [`Summary`] for each subject.

use std::collections::BTreeMap;
use std::ops::Range;

use atoll_api::pull_op::matches;
use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::ordkey::KeyWriter;
use atoll_storage::Direction;
use atoll_storage::engine::is_placeholder;
use bytes::Bytes;

use crate::error::MachineError;
use crate::kinds;
use crate::step::Step;
use crate::stream::records::lookup::{Lookup, Results, offset_of};
use crate::stream::records::record;
use crate::stream::records::stored::read_message;

/// The number of a subject's messages, at least 1, and their first and last offsets.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Summary {
    pub(crate) count: u64,
    pub(crate) first: u64,
    pub(crate) last: u64,
}

impl Summary {
    fn with(before: Option<Self>, offset: u64) -> Self {
        let (count, first) = before.map_or((0, offset), |it| (it.count, it.first));
        Self { count: count + 1, first, last: offset }
    }

    fn encode(self) -> Vec<u8> {
        let mut w = Writer::with_capacity(16);
        w.varint(self.count).varint(self.first).varint(self.last);
        w.finish()
    }

    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        let (count, first) = (r.varint("count")?, r.varint("first offset")?);
        let summary = Self { count, first, last: r.varint("last offset")? };
        r.finish("subject").map(|()| summary)
    }
}

fn key_of(stream: &[u8], kind: u8, subject: &[u8]) -> KeyWriter {
    KeyWriter::with_capacity(stream.len() + subject.len() + 16).string(stream).u8(kind)
}

fn summary_key(stream: &[u8], subject: &[u8]) -> Vec<u8> {
    key_of(stream, kinds::SUBJECT_SUMMARY, subject).tail(subject)
}

fn entry_key(stream: &[u8], subject: &[u8], offset: u64) -> Vec<u8> {
    key_of(stream, kinds::SUBJECT_ENTRY, subject).string(subject).u64(offset).finish()
}

/// The part of a filter before its first wildcard: all of it if it names one subject.
pub(crate) fn literal_prefix(filter: &[u8]) -> &[u8] {
    let tokens = filter.split(|byte| *byte == b'.');
    let literal = tokens.take_while(|token| !matches!(*token, b"*" | b">"));
    &filter[..literal.map(|token| token.len() + 1).sum::<usize>().min(filter.len())]
}

pub(crate) fn is_literal(filter: &[u8]) -> bool {
    literal_prefix(filter).len() == filter.len()
}

/// Indexes the stream's last message. Returns the new summary of its subject.
pub(crate) fn add(
    name: &Bytes,
    subject: &[u8],
    offset: u64,
    step: &mut Step<'_, '_>,
) -> Result<Summary, MachineError> {
    let summary = Summary::with(Lookup::of(name, step).summary(subject)?, offset);
    step.overlay.put(step.scope.messages(), summary_key(name, subject), summary.encode());
    step.overlay.put(step.scope.messages(), entry_key(name, subject, offset), Bytes::new());
    Ok(summary)
}

/// Takes a message out of the index. Returns the summary of its subject, if that has others.
pub(crate) fn remove(
    name: &Bytes,
    subject: &[u8],
    offset: u64,
    step: &mut Step<'_, '_>,
) -> Result<Option<Summary>, MachineError> {
    let lookup = Lookup::of(name, step);
    let missing = || lookup.scope.inconsistent(format!("message {offset} is not in its index"));
    let Summary { count, mut first, mut last } = lookup.summary(subject)?.ok_or_else(missing)?;
    let nearest = |range, direction| {
        lookup.offsets(subject, range, direction).next().unwrap_or_else(|| Err(missing()))
    };
    if count > 1 && offset == first {
        first = if count == 2 { last } else { nearest(first + 1..last, Direction::Forward)? };
    } else if count > 1 && offset == last {
        last = nearest(first..last, Direction::Backward)?;
    }
    let summary = (count > 1).then(|| Summary { count: count - 1, first, last });
    let tree = step.scope.messages();
    step.overlay.set(tree, summary_key(name, subject), summary.map(Summary::encode));
    step.overlay.delete(tree, entry_key(name, subject, offset));
    Ok(summary)
}

/// Returns the index that belongs to these stored messages, and its number of subjects.
pub(crate) fn expected(
    name: &Bytes,
    messages: &[(Bytes, Bytes)],
) -> Result<(Vec<(Bytes, Bytes)>, u64), DecodeError> {
    let (mut all, mut summaries) = (Vec::new(), BTreeMap::new());
    for (key, stored) in messages {
        let subject = record::message_subject(stored)?;
        let offset = offset_of(key).unwrap_or_default();
        all.push((entry_key(name, &subject, offset).into(), Bytes::new()));
        let summary = Summary::with(summaries.get(&subject).copied(), offset);
        summaries.insert(subject, summary);
    }
    for (subject, summary) in &summaries {
        all.push((summary_key(name, subject).into(), summary.encode().into()));
    }
    Ok((all, summaries.len() as u64))
}

/// An encoded message with its offset and subject.
pub(crate) struct Found {
    pub(crate) offset: u64,
    pub(crate) subject: Bytes,
    pub(crate) stored: Bytes,
}

impl<'a> Lookup<'a> {
    /// Reads a message that the stream has.
    pub(crate) fn message(self, offset: u64) -> Result<Found, MachineError> {
        self.found(offset, read_message(self.scope, self.reads, self.name, offset)?)
    }

    fn found(self, offset: u64, stored: Bytes) -> Result<Found, MachineError> {
        Ok(Found { offset, subject: self.subject(offset, &stored)?, stored })
    }

    /// The subject of a stored message. The index has it if the message is lost.
    pub(crate) fn subject(self, offset: u64, stored: &Bytes) -> Result<Bytes, MachineError> {
        let error = match record::message_subject(stored) {
            Ok(subject) => return Ok(subject),
            Err(error) => error,
        };
        for found in self.summaries(b">", &[]).take_while(|_| is_placeholder(stored)) {
            let (subject, Summary { first, last, .. }) = found?;
            if (first..=last).contains(&offset) {
                let mut entry = self.offsets(&subject, offset..offset + 1, Direction::Forward);
                if entry.next().transpose()?.is_some() {
                    return Ok(subject);
                }
            }
        }
        Err(self.scope.record("message", error))
    }

    pub(crate) fn has_message(self, offset: u64) -> Result<bool, MachineError> {
        Ok(self.get(&record::message_key(self.name, offset))?.is_some())
    }

    /// The messages in a range of offsets.
    pub(crate) fn messages(self, range: Range<u64>, direction: Direction) -> Results<'a, Found> {
        let keys = [range.start, range.end].map(|offset| record::message_key(self.name, offset));
        Box::new(self.scan(keys, direction).map(move |pair| {
            let (key, stored) = pair?;
            self.found(offset_of(&key).unwrap_or_default(), stored)
        }))
    }

    /// The messages of a subject in a range of offsets, ascending.
    pub(crate) fn messages_of(self, subject: &[u8], range: Range<u64>) -> Results<'a, Found> {
        let offsets = self.offsets(subject, range, Direction::Forward);
        Box::new(offsets.map(move |offset| self.message(offset?)))
    }

    /// The offsets of a subject's messages in a range.
    pub(crate) fn offsets(
        self,
        subject: &[u8],
        range: Range<u64>,
        direction: Direction,
    ) -> Results<'a, u64> {
        let keys = [range.start, range.end].map(|offset| entry_key(self.name, subject, offset));
        let entries = self.scan(keys, direction);
        Box::new(entries.map(|pair| Ok(offset_of(&pair?.0).unwrap_or_default())))
    }

    pub(crate) fn summary(self, subject: &[u8]) -> Result<Option<Summary>, MachineError> {
        let found = self.get(&summary_key(self.name, subject))?;
        found.map(Summary::decode).transpose().map_err(|e| self.scope.record("subject", e))
    }

    /// The subjects from `from` on that have the literal prefix of `filter`, in order.
    pub(crate) fn summaries(self, filter: &[u8], from: &[u8]) -> Results<'a, (Bytes, Summary)> {
        let (prefix, head) = (literal_prefix(filter), summary_key(self.name, &[]).len());
        let mut end = summary_key(self.name, prefix);
        match end.last_mut() {
            // After a dot, or after the kind if the prefix is empty.
            Some(last) if prefix.len() < filter.len() => *last += 1,
            _ => end.push(0),
        }
        let keys = [summary_key(self.name, prefix.max(from)), end];
        Box::new(self.scan(keys, Direction::Forward).map(move |pair| {
            let (key, value) = pair?;
            let summary = Summary::decode(value).map_err(|e| self.scope.record("subject", e))?;
            Ok((key.slice(head..), summary))
        }))
    }
}

/// Whether one of the filters matches, or there is none.
pub(crate) fn is_selected(filters: &[Bytes], subject: &[u8]) -> bool {
    atoll_base::work::add(filters.len().max(1));
    filters.is_empty() || filters.iter().any(|filter| matches(filter, subject))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_subject_summary() {
        atoll_fuzz::check(Summary::decode);
    }
}
