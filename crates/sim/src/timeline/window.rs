//! A bounded list of records that keeps those around one point in time.

use std::collections::VecDeque;

use atoll_base::Time;

pub(super) struct Window {
    records: VecDeque<(Time, String)>,
    records_max: usize,
    /// Records that came since the point of interest.
    later: usize,
    left_out: u64,
    /// No record between these times is missing.
    complete: (Time, Time),
}

impl Window {
    pub(super) fn new(records_max: usize) -> Self {
        let complete = (Time::ZERO, Time::MAX);
        Self { records: VecDeque::new(), records_max, later: 0, left_out: 0, complete }
    }

    /// `reached` is the point of interest, once it has come. A full window drops its oldest
    /// record, until a quarter of its records follow that point.
    pub(super) fn push(&mut self, record: (Time, String), reached: Option<Time>) {
        self.later += usize::from(reached.is_some());
        if self.records.len() == self.records_max {
            self.left_out += 1;
            if self.later > self.records_max / 4 {
                self.complete.1 = self.complete.1.min(record.0);
                return;
            }
            self.complete.0 = self.records.pop_front().map_or(Time::ZERO, |(at, _)| at);
        }
        self.records.push_back(record);
    }

    /// Times are in microseconds.
    pub(super) fn json(&self) -> String {
        let records: Vec<&str> = self.records.iter().map(|(_, record)| record.as_str()).collect();
        let [from, to] = [self.complete.0, self.complete.1].map(|time| time.0 / 1_000);
        let (left_out, records) = (self.left_out, records.join(",\n"));
        format!("{{\"leftOut\":{left_out},\"from\":{from},\"to\":{to},\"records\":[\n{records}]}}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A window of 4 after records at 0 to 19 microseconds.
    fn kept_around(point: u64) -> String {
        let mut window = Window::new(4);
        for n in 0..20 {
            let reached = (n >= point).then_some(Time(point * 1_000));
            window.push((Time(n * 1_000), n.to_string()), reached);
        }
        window.json().replace('\n', "")
    }

    #[test]
    fn records_around_the_point_are_kept_and_the_rest_is_counted() {
        assert_eq!(kept_around(0), r#"{"leftOut":16,"from":0,"to":4,"records":[0,1,2,3]}"#);
        assert_eq!(kept_around(10), r#"{"leftOut":16,"from":6,"to":11,"records":[7,8,9,10]}"#);
        assert!(kept_around(99).ends_with("[16,17,18,19]}"));
    }
}
