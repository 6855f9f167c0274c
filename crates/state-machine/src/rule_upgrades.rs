//! Switches a shard to the rules of a newer format.
//!
//! The leader proposes the switch once the cluster has the format. Some commands of that format
//! imply it, in case they come first.

use atoll_api::{Op, Reply, StreamOp, StreamReply, TxnOp};
use atoll_base::{ClusterFormat, Feature, ShardId};

use crate::apply::ApplyBatch;
use crate::counters::FormatRules;
use crate::state_machine::StateMachine;

impl ApplyBatch<'_> {
    /// Switches to the first rules that have the feature, if the leader has not done so before.
    pub(crate) fn require_rules(&mut self, feature: Feature) {
        if !self.kv.counters.rules.has(feature) {
            self.upgrade_rules(FormatRules::first_with(feature));
        }
    }

    /// A stream command of format 3 or later implies the rules of format 3. Only those that need
    /// the index of schedules, and those of format 7, imply newer ones.
    pub(crate) fn require_rules_for(&mut self, op: &StreamOp) {
        if self.kv.counters.rules < FormatRules::Format7 {
            self.require_newest_rules(op.describe().extension);
        }
        if matches!(op, StreamOp::Control { .. })
            && op.describe().extension == Some(Feature::StoredSchedules)
        {
            // The first step prepares the history, which a direct switch would leave out.
            self.require_rules(Feature::DatedChanges);
            self.require_rules(Feature::StoredSchedules);
        }
        if self.kv.counters.rules == FormatRules::Format2
            && op.describe().format() >= ClusterFormat::V3
        {
            self.upgrade_rules(FormatRules::Format3);
        }
    }

    /// A step of format 7 implies the rules of that format.
    pub(crate) fn require_rules_for_steps(&mut self, txn: &TxnOp) {
        if self.kv.counters.rules < FormatRules::Format7 {
            txn.for_each_step(|step| self.require_newest_rules(step.describe().feature));
        }
    }

    fn require_newest_rules(&mut self, feature: Option<Feature>) {
        // A command with the id of a stream is applied alike under all rules.
        let feature = feature.filter(|it| *it != Feature::StreamIds);
        if let Some(feature) = feature.filter(|it| it.format() >= ClusterFormat::V7) {
            self.require_rules(Feature::DatedChanges);
            self.require_rules(feature);
        }
    }

    pub(crate) fn upgrade_rules(&mut self, rules: FormatRules) -> Reply {
        let kv = &mut self.kv;
        if kv.counters.rules < rules && rules == FormatRules::Format4 && kv.state.revision.0 > 1 {
            // Earlier rules neither date changes nor note holds.
            kv.state.earliest = kv.changed_by;
            kv.retention.has_holds = true;
            kv.retention.store(&kv.scope, &mut kv.overlay);
        }
        self.kv.counters.rules = self.kv.counters.rules.max(rules);
        self.streams.check_all();
        Reply::Stream(StreamReply::Done)
    }
}

impl StateMachine {
    /// Whether this shard has recorded that its cluster has a later format than `format`.
    #[must_use]
    pub fn has_rules_beyond(&self, format: ClusterFormat) -> bool {
        let recorded_by_all = [
            ClusterFormat::V4,
            ClusterFormat::V5,
            ClusterFormat::V6,
            ClusterFormat::V7,
            ClusterFormat::V8,
        ];
        recorded_by_all.into_iter().any(|it| format < it && self.rules_to_propose(it).is_none())
    }

    /// The command that gives this shard the rules of a cluster in `format`, unless it has them.
    #[must_use]
    pub fn rules_to_propose(&self, format: ClusterFormat) -> Option<Op> {
        let (rules, op) = match format {
            _ if format >= ClusterFormat::V8 => {
                (FormatRules::Format8, Op::History(atoll_api::HistoryOp::UseFormat8Rules))
            }
            ClusterFormat::V7 => {
                (FormatRules::Format7, Op::History(atoll_api::HistoryOp::UseFormat7Rules))
            }
            ClusterFormat::V6 => {
                (FormatRules::Format6, Op::History(atoll_api::HistoryOp::UseFormat6Rules))
            }
            ClusterFormat::V5 => {
                (FormatRules::Format5, Op::History(atoll_api::HistoryOp::UseFormat5Rules))
            }
            ClusterFormat::V4 => (FormatRules::Format4, Op::UseFormat4Rules),
            // The catalog has no streams, leases or locks, which the rules of format 3 concern.
            ClusterFormat::V3 if self.shard() != ShardId::SYSTEM => {
                (FormatRules::Format3, Op::UpgradeRules)
            }
            _ => return None,
        };
        (self.counters.rules < rules).then_some(op)
    }
}
