//! Which capabilities meet in a run: protocols, workloads and the balancer.

use std::time::Duration;

use atoll_base::injected_bug::InjectedBug;
use atoll_base::{ClusterFormat, Rng};

use crate::extra::Extra;
use crate::faults::{FaultKind, Scale, Schedule};
use crate::full_quotas::FullQuotas;
use crate::options::Options;
use crate::outages;
use crate::regions::Regions;
use crate::script::Script;
use crate::shape::{self, LaneSettings, PrimaryBackupShape, Shape};
use crate::upgrade::Upgrade;

const MIX_SEED: u64 = 0x51ee_b11f_0000_0031;
const BUSY_SEED: u64 = 0x51ee_b11f_0000_0047;
const HALF_FAILURES_SEED: u64 = 0x51ee_b11f_0000_0048;
const BACKLOGS_SEED: u64 = 0x51ee_b11f_0000_0049;
const CANCELS_SEED: u64 = 0x51ee_b11f_0000_ca9c;
const CONTROLS_SEED: u64 = 0x51ee_b11f_0000_004a;
const CATCH_UP_SEED: u64 = 0x51ee_b11f_0000_004b;
const TIME_USER_SEED: u64 = 0x51ee_b11f_0000_0c10;
/// With this weight, about a dozen of the simulator's writes use up the burst of a flow.
const HEAVY_WRITE_WEIGHT: usize = 128;

/// What a run concentrates on.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) enum Focus {
    /// The seed or the script decides.
    #[default]
    Any,
    /// The operator changes only the members of the leaderless shard.
    Leaderless,
    /// Many nodes and shards, without random faults or settings (`crate::scale`).
    Scale,
}

/// What a run has besides its [`Shape`].
#[derive(Clone, Default, Debug)]
pub(crate) struct Mix {
    pub(crate) focus: Focus,
    /// Whether the run is not steered towards a bug, which one checker is to catch.
    pub(crate) is_ordinary: bool,
    /// The initial replicas of the leaderless shard, if there is one.
    pub(crate) leaderless: Option<usize>,
    /// Whether the balancer is on. The planner carries out operations either way.
    pub(crate) balances: bool,
    /// Whether most requests go to two shards, and the balancer measures load and bytes.
    pub(crate) is_skewed: bool,
    /// Whether the scratch keyspace uses Raft even if the other shards are primary-backup shards.
    pub(crate) has_raft_scratch: bool,
    /// Whether lanes act as if many of their shards were written.
    pub(crate) is_busy: bool,
    /// Whether replicas are retired only at the end of the run.
    pub(crate) retires_late: bool,
    /// Whether the stream has a partition in each shard.
    pub(crate) has_partitions: bool,
    /// Whether disks hang, clocks are wrong and a fault lasts, while the operator gives any command.
    /// A shard may then be left with one replica, so no log is damaged.
    pub(crate) has_half_failures: bool,
    /// Whether the engine of a node with slow syncs reports a backlog, and all writes are heavy.
    pub(crate) has_backlogs: bool,
    /// The segments of their logs that nodes keep for replicas that lag.
    pub(crate) log_budget: usize,
    /// Set if a stream has a schedule and a consumer with limits.
    pub(crate) controls_seed: Option<u64>,
    /// Set if the publishers of a work stream cancel jobs.
    pub(crate) cancels_seed: Option<u64>,
    /// Set if a client checks TTLs, delays and reads of the past against the true time.
    pub(crate) time_user_seed: Option<u64>,
    /// The longest pause of the operator.
    pub(crate) operator_pause: Duration,
    /// The kinds of faults that are injected in reaction to the leaderless shard's state.
    pub(crate) reactions: Vec<FaultKind>,
    pub(crate) regions: Regions,
    /// Set if nodes fail for seconds, one after the other.
    pub(crate) outages_seed: Option<u64>,
    /// Set if followers lose writes that they have acknowledged.
    pub(crate) lost_writes_seed: Option<u64>,
    pub(crate) full_quotas: FullQuotas,
    /// Whether removed members return before their replicas are retired.
    pub(crate) has_returns: bool,
    /// Set if the cluster begins at a released format.
    pub(crate) upgrade: Option<Upgrade>,
}

impl Mix {
    /// Decides the capabilities of a run, and adjusts its shape and settings to them.
    pub(crate) fn new(
        options: &Options,
        focus: Focus,
        shape: &mut Shape,
        settings: &mut LaneSettings,
    ) -> Self {
        let mut rng = Rng::new(options.seed ^ MIX_SEED);
        let mut mix = Self { focus, operator_pause: Duration::from_millis(600), ..Self::default() };
        mix.is_ordinary = options.is_ordinary();
        match (options.script.as_deref(), focus) {
            (Some(script), _) => {
                script.apply(shape, settings);
                (mix.balances, mix.retires_late) = (script.drains.is_some(), script.is_late);
                (mix.is_skewed, mix.regions) = (script.is_skewed, script.regions.clone());
                mix.leaderless = script.has_leaderless.then_some(shape.replicas);
                let sets_clocks =
                    script.faults.iter().any(|it| it.kind == FaultKind::WrongMajority);
                mix.time_user_seed = sets_clocks.then_some(options.seed ^ TIME_USER_SEED);
            }
            (None, Focus::Any | Focus::Scale) => mix.draw(options, shape, &mut rng),
            (None, Focus::Leaderless) => mix.concentrate(options, shape, settings, &mut rng),
        }
        if options.script.is_none() {
            let mut rng = Rng::new(options.seed ^ CATCH_UP_SEED);
            mix.log_budget = *rng.pick(&[0, 0, 0, 0, 2, 50]).expect("not empty");
            settings.1.catch_up_bytes = *rng.pick(&[4 << 10, 32 << 20]).expect("not empty");
        }
        if mix.has_backlogs {
            settings.1.write_weight = HEAVY_WRITE_WEIGHT;
        }
        if shape.reshapes {
            // Sessions that don't fit into memory go to the archive.
            let has_one_shots = options.script.as_deref().is_some_and(Script::has_one_shots);
            let is_small = has_one_shots || options.seed.is_multiple_of(2);
            settings.1.state_machine.clients_max = if is_small { 2 } else { 100_000 };
            mix.operator_pause = Duration::from_millis(50);
        }
        mix
    }

    /// The format with which the cluster is founded.
    pub(crate) fn first_format(&self) -> ClusterFormat {
        if self.upgrade.is_some() { ClusterFormat::OLDEST } else { ClusterFormat::NEWEST }
    }

    /// A run in which groups may shrink, or have witnesses, tolerates no damage.
    fn may_damage_logs(&self) -> bool {
        !self.has_half_failures && !self.has_returns
    }

    fn draw(&mut self, options: &Options, shape: &mut Shape, rng: &mut Rng) {
        let seed = options.seed;
        shape.primary_backup = PrimaryBackupShape::random(seed, shape.nodes);
        self.has_half_failures = shape.nodes >= 3 && wants_half_failures(options);
        let has_all_faults = options.faults == FaultKind::ALL && self.focus == Focus::Any;
        let outage_rng = options.rng_for(Extra::Outages);
        if let Some(mut rng) = outage_rng.filter(|_| has_all_faults && shape.nodes > 1) {
            self.has_half_failures |= shape.nodes >= 3 && rng.chance(1, 2);
            self.outages_seed = Some(rng.next_u64());
        }
        self.has_returns = has_all_faults && options.rng_for(Extra::Returns).is_some();
        let may_damage = has_all_faults && self.may_damage_logs() && shape.replicas >= 3;
        let loss_rng = options.rng_for(Extra::LostWrites).filter(|_| may_damage);
        self.lost_writes_seed = loss_rng.map(|mut rng| rng.next_u64());
        // The records of in-sync sets are in the catalog, which the operator bootstraps.
        shape.changes |= shape.primary_backup.is_some() || self.has_half_failures;
        let upgrade_rng = options.rng_for(Extra::OldFormat).filter(|_| self.focus == Focus::Any);
        shape.changes |= upgrade_rng.is_some() || self.has_returns;
        self.balances = shape.changes && rng.chance(1, 2);
        self.leaderless = (shape.changes && rng.chance(1, 2)).then_some(shape.replicas);
        self.retires_late = rng.chance(1, 8) || self.has_returns;
        self.has_raft_scratch = rng.chance(1, 2);
        self.reactions = options.faults.iter().copied().filter(|_| rng.chance(1, 2)).collect();
        shape.imported = shape::imported(seed);
        shape.reshapes =
            shape.changes && shape::reshapes(seed) || self.balances && rng.chance(1, 3);
        shape.has_expiry = seed % 2 == 1;
        shape.has_list = shape::has_list(seed);
        shape.has_transfers =
            shape::has_transfers(seed, shape.shards + usize::from(shape.reshapes));
        shape.has_reservations = seed % 4 == 2;
        shape.has_stream = shape::has_stream(seed);
        self.has_partitions = shape::has_partitions(seed);
        shape.has_pulls = shape::has_pulls(seed);
        self.is_busy = Rng::new(seed ^ BUSY_SEED).chance(1, 2);
        self.has_backlogs = wants_backlogs(options);
        self.cancels_seed = wants_cancels(options).then_some(seed ^ CANCELS_SEED);
        self.controls_seed = wants_controls(options).then_some(seed ^ CONTROLS_SEED);
        self.time_user_seed = wants_time_user(options).then_some(seed ^ TIME_USER_SEED);
        if self.has_half_failures {
            (self.reactions, self.operator_pause) = (Vec::new(), Duration::from_millis(200));
        } else if self.balances && shape.nodes >= 3 && seed % 5 == 4 {
            // A policy takes spare votes from the built-in keyspaces, which faults would rely on.
            shape.replicas = 3;
            self.leaderless = self.leaderless.map(|_| shape.replicas);
            self.regions = Regions::random(seed, shape);
        }
        if self.has_returns {
            self.reactions.retain(|kind| !kind.damages_logs());
            self.operator_pause = Duration::from_millis(200);
        }
        if let Some(mut rng) = options.rng_for(Extra::FullQuotas) {
            self.full_quotas = FullQuotas::random(&mut rng, shape.duration);
        }
        if let Some(mut rng) = upgrade_rng {
            self.upgrade = Some(Upgrade::random(&mut rng, shape.duration));
        }
    }

    fn concentrate(
        &mut self,
        options: &Options,
        shape: &mut Shape,
        (_, limits, maintenance): &mut LaneSettings,
        rng: &mut Rng,
    ) {
        let mut pick = |values: [u64; 3]| values[rng.below(3) as usize];
        (shape.nodes, shape.spares, shape.shards, shape.replicas) =
            (6, 0, 1, pick([1, 1, 3]) as usize);
        (shape.clients, shape.slots, shape.holders, shape.watchers) = (1, 1, 0, 0);
        (shape.changes, shape.has_expiry) = (true, options.seed % 4 == 3);
        (shape.duration, shape.think) = (Duration::from_secs(16), Duration::from_millis(100));
        shape.persist = Duration::from_millis(pick([10, 30, 100]));
        maintenance.log_keep_entries = pick([0, 1, 1000]);
        self.operator_pause = Duration::from_millis(pick([20, 600, 6_000]));
        maintenance.persist_interval = Duration::from_millis(rng.range(100, 1000));
        limits.snapshot_chunk_bytes = rng.range(100, 600) as usize;
        self.leaderless = Some(rng.range(1, 7) as usize);
        self.reactions.clone_from(&options.faults);
    }

    /// The faults of a run without a script.
    pub(crate) fn schedule(&self, rng: &mut Rng, scale: Scale, kinds: &[FaultKind]) -> Schedule {
        let is_possible = |kind: &FaultKind| match self.has_half_failures {
            true => !kind.damages_logs() && *kind != FaultKind::WallJump,
            false => !kind.is_half_failure() && (self.may_damage_logs() || !kind.damages_logs()),
        };
        let kinds: Vec<_> = kinds.iter().copied().filter(is_possible).collect();
        if self.focus == Focus::Any {
            let mut schedule = Schedule::random(rng, scale, &kinds);
            let cuts = self.regions.cuts.iter().filter(|cut| kinds.contains(&cut.kind));
            cuts.for_each(|cut| schedule.insert(cut.clone()));
            if kinds.contains(&FaultKind::Lasting) {
                schedule.add_lasting(rng, scale);
            }
            if let Some(seed) = self.outages_seed {
                outages::add(&mut schedule, scale, &mut Rng::new(seed));
            }
            return schedule;
        }
        // A single voter survives no damage. Logs are lost only while the shard can rebuild them.
        let kinds: Vec<_> = kinds.iter().copied().filter(|kind| !kind.damages_logs()).collect();
        let mut cuts = [FaultKind::Partition, FaultKind::Isolate].repeat(3);
        cuts.retain(|kind| kinds.contains(kind));
        let schedules = [&kinds, &cuts].map(|kinds| Schedule::random(rng, scale, kinds).faults);
        let mut faults = schedules.concat();
        faults.sort_by_key(|planned| planned.from);
        Schedule { faults }
    }
}

/// In a seventh of the runs without a script, and in all that must catch their bug.
fn wants_cancels(options: &Options) -> bool {
    match options.steered_bug() {
        None => options.shell_bug.is_none() && options.script.is_none() && options.seed % 7 == 5,
        Some(bug) => matches!(bug, InjectedBug::CancelledJobKept),
    }
}

/// In a seventh of the runs, and in all that must catch one of their bugs.
fn wants_controls(options: &Options) -> bool {
    match options.steered_bug() {
        None => options.shell_bug.is_none() && options.seed % 7 == 3,
        Some(bug) => matches!(
            bug,
            InjectedBug::PauseIgnored
                | InjectedBug::InProgressLimitExceeded
                | InjectedBug::RateForgottenByNewLeader
                | InjectedBug::DeadWorkerKeepsRate
                | InjectedBug::OccurrenceRepeated
                | InjectedBug::LateOccurrenceLost
                | InjectedBug::ScheduleStopsAfterWrongClock
        ),
    }
}

/// In half of the runs, in all whose chosen faults set clocks, and in all that must catch one of its bugs.
fn wants_time_user(options: &Options) -> bool {
    use FaultKind::{Sleep, WallJump, WrongClock, WrongMajority};
    let sets_clocks =
        |kind: &FaultKind| [WallJump, WrongClock, WrongMajority, Sleep].contains(kind);
    match options.steered_bug() {
        None if options.shell_bug.is_some() => false,
        None if options.faults == FaultKind::ALL => {
            Rng::new(options.seed ^ TIME_USER_SEED).chance(1, 2)
        }
        None => options.faults.iter().any(sets_clocks),
        Some(bug) => {
            matches!(
                bug,
                InjectedBug::DisputedTimeUsed
                    | InjectedBug::OverwrittenDatesRead
                    | InjectedBug::EarlierJumpForgotten
            )
        }
    }
}

/// In every run whose chosen faults include one, and otherwise in a third of the runs. A run that
/// must catch an injected bug has them only if they are chosen.
fn wants_half_failures(options: &Options) -> bool {
    match options.faults == FaultKind::ALL {
        true => options.is_ordinary() && Rng::new(options.seed ^ HALF_FAILURES_SEED).chance(1, 3),
        false => options.faults.iter().any(|kind| kind.is_half_failure()),
    }
}

/// One run in four with all faults has backlogs, and every run that has only slow syncs.
fn wants_backlogs(options: &Options) -> bool {
    match options.faults == FaultKind::ALL {
        true => options.is_ordinary() && Rng::new(options.seed ^ BACKLOGS_SEED).chance(1, 4),
        false => options.faults == [FaultKind::DiskStall],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capabilities_meet_in_a_good_share_of_seeds() {
        let draw = |seed| {
            let mut rng = Rng::new(seed);
            let mut shape = Shape::random(&mut rng, None, None);
            let mut settings = shape::lane_settings(&mut rng, seed);
            (Mix::new(&Options::new(seed), Focus::Any, &mut shape, &mut settings), shape)
        };
        let runs: Vec<_> = (0..1000).map(draw).collect();
        let percent = |has: fn(&Mix, &Shape) -> bool| {
            runs.iter().filter(|(mix, shape)| has(mix, shape)).count() / 10
        };
        let has_all = |mix: &Mix, shape: &Shape| {
            mix.balances
                && shape.reshapes
                && mix.leaderless.is_some()
                && shape.primary_backup.is_some()
        };
        assert!(percent(has_all) >= 2);
        assert!(percent(|mix, _| mix.balances) >= 25);
        assert!(percent(|mix, shape| mix.balances && shape.reshapes) >= 12);
        assert!(
            percent(|mix, shape| mix.leaderless.is_some() && shape.primary_backup.is_some()) >= 8
        );
    }
}
