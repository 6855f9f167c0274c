//! The queries of JetStream return what a search through all messages finds.

use std::collections::BTreeMap;

use atoll_api::{Message, dead_letters_of};

use atoll_api::pull_op::matches;
use atoll_api::pull_query::{Described, PullQuery, PullResponse, Scanned, Select};
use bytes::Bytes;

use super::{BEFORE_ALL, Reads, Violation, refused};

/// The checks of filters cover so many messages at the end of a stream, to keep runs quick.
const WINDOW: usize = 20;
/// The search for a last message passes at least so many messages that have expired.
const EXPIRED_PASSED: usize = 64;

impl Reads<'_> {
    pub(super) fn check_pull_queries(&self) -> Result<(), Violation> {
        let PullResponse::Described(stream) = self.ask(&PullQuery::Describe)? else { panic!() };
        let oldest = self.messages.first().map(|it| it.appended_at);
        let expected = (self.messages.len() as u64, oldest);
        self.same("the size and the age", &(stream.messages, stream.oldest), &expected)?;
        self.check_consumers()?;
        let Some(last) = self.messages.last().filter(|_| stream.extras.is_some()) else {
            return Ok(());
        };
        let filters = [Bytes::from(">"), "*.x".into(), "a.*".into(), last.subject.clone()];
        for filter in filters.iter().filter(|it| !it.is_empty()) {
            if self.time == BEFORE_ALL {
                self.check_filter(filter, stream.next)?;
            }
            self.check_count(std::slice::from_ref(filter), &stream)?;
            if self.messages.len() <= EXPIRED_PASSED {
                let visible = self.scan(filter, 0, stream.next)?;
                let found = self.ask(&PullQuery::Last { subject: filter.clone() })?;
                self.same("the last match", &found, &PullResponse::Last(visible.last().cloned()))?;
            }
        }
        self.check_count(&["c".into(), "a.x".into(), "a.*".into(), "b.>".into()], &stream)
    }

    fn check_consumers(&self) -> Result<(), Violation> {
        let (_, all) = self.machine.describe(self.name).map_err(refused)?;
        let mut from = Bytes::new();
        for expected in all.iter().map(Some).chain([None]) {
            let query = PullQuery::Consumers { from: from.clone(), limit: 1 };
            let PullResponse::Consumers(page) = self.ask(&query)? else { panic!() };
            let versions = Vec::from_iter(expected.map(|it| it.version));
            self.same("a consumer", &page.iter().map(|it| it.version).collect(), &versions)?;
            let Some(info) = expected else { break };
            let target = &info.options.target;
            let targets = self.machine.push_targets(std::slice::from_ref(target));
            let targets = targets.map_err(refused)?;
            let is_found =
                targets.iter().any(|it| it.stream == self.name && it.consumer == info.name);
            self.same("a target is found", &is_found, &!target.is_empty())?;
            from = [&info.name[..], &[0]].concat().into();
        }
        Ok(())
    }

    fn check_filter(&self, filter: &Bytes, next: u64) -> Result<(), Violation> {
        let matching = || self.messages.iter().filter(|it| matches(filter, &it.subject));
        let from = self.messages[self.messages.len().saturating_sub(WINDOW)].offset;
        let expected = matching().filter(|it| it.offset >= from).cloned().collect();
        self.same("a scan", &self.scan(filter, from, next)?, &expected)?;

        let mut counts = BTreeMap::new();
        matching().for_each(|it| *counts.entry(it.subject.clone()).or_insert(0) += 1);
        self.same("the subjects", &self.subjects(filter)?, &Vec::from_iter(counts))?;

        let before = next - (next - from) / 3;
        let earlier = matching().filter(|it| it.offset < before);
        let by_subject: BTreeMap<_, _> = earlier.map(|it| (&it.subject, it)).collect();
        let mut expected = Vec::from_iter(by_subject.into_values().cloned());
        expected.sort_by_key(|it| it.offset);
        let filters = || vec![filter.clone()];
        let query = |from| PullQuery::LastOfEach { filters: filters(), from, before, limit: 2 };
        self.same("the last of each subject", &self.pages(0, next, query)?, &expected)
    }

    /// A count from the index finds as many matches as the scans that read them.
    fn check_count(&self, filters: &[Bytes], stream: &Described) -> Result<(), Violation> {
        // Some messages are always before the counted ones.
        let counted = self.messages.len().div_ceil(2).min(WINDOW);
        let from = self.messages[self.messages.len() - counted].offset;
        let select = || Select::Filters(filters.to_vec());
        let (mut count, mut place) = (0, None);
        loop {
            let query = PullQuery::Count { select: select(), from, place: place.clone() };
            let PullResponse::Counted(page) = self.ask(&query)? else { panic!() };
            let Some(page) = page else {
                return self
                    .require(self.may_lack_count(stream), || format!("{query:?} has no count"));
            };
            count += page.count;
            if page.resume.is_none() {
                break;
            }
            self.require(page.resume != place, || format!("{query:?} never ends"))?;
            place = page.resume;
        }
        let limit = self.page_size();
        let scan = |from| PullQuery::Scan { select: select(), from, limit, unless: None };
        let expected = self.pages(from, stream.next, scan)?.len() as u64;
        self.same("the count from the index", &count, &expected)
    }

    /// Whether only a scan may be able to count, because messages may have expired or been redriven.
    fn may_lack_count(&self, stream: &Described) -> bool {
        let dead = dead_letters_of(self.name);
        stream.extras.as_ref().is_some_and(|it| it.allows_ttl)
            || stream.options.max_age_ms.is_some() && self.time != BEFORE_ALL
            || self.machine.stream_names().any(|it| *it == dead)
    }

    fn scan(&self, filter: &Bytes, from: u64, next: u64) -> Result<Vec<Message>, Violation> {
        let select = || Select::Filters(vec![filter.clone()]);
        let limit = self.page_size();
        self.pages(from, next, |from| PullQuery::Scan {
            select: select(),
            from,
            limit,
            unless: None,
        })
    }

    /// Returns the messages of all pages, and checks how many more each page has counted.
    fn pages(
        &self,
        mut from: u64,
        next: u64,
        query: impl Fn(u64) -> PullQuery,
    ) -> Result<Vec<Message>, Violation> {
        let mut all = Vec::new();
        let mut counted = Vec::new();
        while from < next {
            let PullResponse::Scanned(page) = self.ask(&query(from))? else { panic!() };
            let Scanned { fresh, resume, more, counted_to, .. } = page;
            self.require(resume > from, || format!("{:?} never ends", query(from)))?;
            all.extend(fresh);
            counted.push((resume..counted_to, more));
            from = resume;
        }
        for (range, more) in counted {
            let found = all.iter().filter(|it| range.contains(&it.offset)).count() as u64;
            self.same("the count of further matches", &more, &found)?;
        }
        Ok(all)
    }

    fn subjects(&self, filter: &Bytes) -> Result<Vec<(Bytes, u64)>, Violation> {
        let mut all = Vec::new();
        let mut next = Some(Bytes::new());
        while let Some(after) = next {
            let page = self.ask(&PullQuery::Subjects { filter: filter.clone(), after })?;
            let PullResponse::Subjects { counts, resume } = page else { panic!() };
            all.extend(counts);
            next = resume;
        }
        Ok(all)
    }

    fn ask(&self, query: &PullQuery) -> Result<PullResponse, Violation> {
        self.machine.pull_query(self.engine, self.name, query, self.now(), &mut 0).map_err(refused)
    }
}
