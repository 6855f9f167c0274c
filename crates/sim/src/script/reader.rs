//! Reads the text of a script.

use std::fmt::Display;
use std::str::{FromStr, SplitWhitespace};
use std::time::Duration;

use atoll_base::{NodeId, ShardId, Time};
use atoll_cluster::catalog::operation::MemberGoal;
use atoll_raft::Role;

use super::{Change, Operating, SETTINGS, Script, ScriptError, regions};
use crate::faults::{Damage, Direction, Fault, FaultKind, Planned, Reach, Target};
use crate::moment::{Moment, Trigger};
use crate::network::NetworkProfile;

/// The default timeout of a trigger.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The names of the trigger events.
const MOMENTS: [(&str, Moment); 8] = [
    ("vote", Moment::Vote),
    ("lead", Moment::Lead),
    ("announce", Moment::Announce),
    ("install", Moment::Install),
    ("change", Moment::Change),
    ("removal", Moment::Removal),
    ("boot", Moment::Boot),
    ("describe", Moment::Describe),
];

pub(super) type Read<T> = Result<T, String>;

pub(super) fn read(text: &str) -> Result<Script, ScriptError> {
    let mut script = Script::default();
    for (line, text) in (1..).zip(text.lines().map(str::trim)) {
        if !text.is_empty() && !text.starts_with('#') {
            statement(&mut script, text).map_err(|what| ScriptError { line, what })?;
        }
    }
    script.faults.sort_by_key(|planned| planned.from);
    Ok(script)
}

/// The size of the script's runs, as far as faults and changes need it.
pub(super) struct Size {
    nodes: u64,
    shards: u64,
    end: Time,
}

impl Size {
    /// What was set before the first statement that needs it.
    fn of(script: &Script) -> Read<Self> {
        let set = |name: &str| {
            let missing = || format!("`set {name}` must come before this");
            script.setting(name).ok_or_else(missing)
        };
        let end = Time::ZERO.after(Duration::from_millis(set("duration-ms")?));
        Ok(Self { nodes: set("nodes")?, shards: set("shards")? + 1, end })
    }

    pub(super) fn node(&self, text: &str) -> Read<NodeId> {
        numbered("node", text, self.nodes).map(NodeId)
    }

    pub(super) fn time(&self, text: &str) -> Read<Time> {
        let at = Time::ZERO.after(duration(text)?);
        if at < self.end { Ok(at) } else { Err(format!("`{text}` is after the faults' end")) }
    }
}

fn numbered(what: &str, text: &str, last: u64) -> Read<u64> {
    match text.parse() {
        Ok(number) if (1..=last).contains(&number) => Ok(number),
        _ => Err(format!("`{text}` is not a {what}, they are numbered from 1 to {last}")),
    }
}

fn statement(script: &mut Script, line: &str) -> Read<()> {
    let mut words = Words(line.split_whitespace(), None);
    match words.next("a statement")? {
        "set" => setting(script, &mut words)?,
        "network" => {
            let mut profile = NetworkProfile::CALM;
            match words.may("jitter") {
                true => profile.delay_spread += words.duration()?,
                false => words.expect("calm")?,
            }
            script.network = Some(profile);
        }
        "keyspace" => {
            words.expect("leaderless")?;
            script.has_leaderless = true;
        }
        "operator" => {
            words.1 = Some(Size::of(script)?);
            operator(script, &mut words)?;
        }
        "at" => {
            words.1 = Some(Size::of(script)?);
            let faults = fault(script, &mut words)?;
            script.faults.extend(faults);
        }
        first @ ("region" | "round-trip" | "clients" | "policy" | "expect") => {
            words.1 = Some(Size::of(script)?);
            regions::statement(&mut script.regions, first, &mut words)?;
        }
        "reach" => {
            let mark = words.rest();
            if !crate::marks::ALL.contains(&mark.as_str()) {
                return Err(format!("`{mark}` is not a mark of the code under test"));
            }
            script.reach.push(mark);
        }
        other => {
            return Err(format!(
                "`{other}` is not a statement; known: set, network, keyspace, operator, at, reach, \
                 region, round-trip, clients, policy, expect"
            ));
        }
    }
    words.end()
}

fn setting(script: &mut Script, words: &mut Words<'_>) -> Read<()> {
    let name = words.next("a setting")?;
    let Some((name, range, set)) = SETTINGS.iter().find(|(known, ..)| *known == name) else {
        let known: Vec<&str> = SETTINGS.iter().map(|(name, ..)| *name).collect();
        return Err(format!("`{name}` is not a setting; known: {}", known.join(", ")));
    };
    let value: u64 = words.number("a number")?;
    if !range.contains(&value) {
        let (low, high) = (range.start(), range.end());
        return Err(format!("{name} is {value}, it must be from {low} to {high}"));
    }
    script.settings.push((name, *set, value));
    Ok(())
}

fn operator(script: &mut Script, words: &mut Words<'_>) -> Read<()> {
    match words.next("`random`, `balance`, `skew`, `late` or a time")? {
        "random" => script.operating = Operating::Random,
        "balance" => _ = script.drains.get_or_insert_default(),
        "skew" => {
            script.drains.get_or_insert_default();
            script.is_skewed = true;
        }
        "late" => script.is_late = true,
        time => timed_change(script, words.size()?.time(time)?, words)?,
    }
    Ok(())
}

fn timed_change(script: &mut Script, at: Time, words: &mut Words<'_>) -> Read<()> {
    if words.may("drain") {
        script.drains.get_or_insert_default().push((at, words.node()?));
        return Ok(());
    }
    let change = |(node, shard), goal| Change::Members(node, shard, goal);
    let change = match words.next("a change")? {
        "add" => {
            let (node, shard) = words.replica("to")?;
            let is_witness = words.may("as") && words.expect("witness").map(|()| true)?;
            let role = if is_witness { Role::Witness } else { Role::Learner };
            match !is_witness && words.may("directly") {
                true => Change::AddDirectly(node, shard),
                false => Change::Members(node, shard, MemberGoal::Add(role)),
            }
        }
        "promote" => change(words.replica("in")?, MemberGoal::Promote),
        "remove" => change(words.replica("from")?, MemberGoal::Remove),
        "prefer" => change(words.replica("in")?, MemberGoal::Lead),
        "create" => Change::Create,
        "drop" => Change::Drop,
        other => {
            return Err(format!(
                "`{other}` is not a change; known: add, promote, remove, prefer, create, drop"
            ));
        }
    };
    match &mut script.operating {
        Operating::Listed(changes) => changes.push((at, change)),
        operating => *operating = Operating::Listed(vec![(at, change)]),
    }
    Ok(())
}

fn fault(script: &Script, words: &mut Words<'_>) -> Read<Vec<Planned>> {
    let from = words.next("a time")?;
    let from = words.size()?.time(from)?;
    let trigger = if words.may("on") { Some(trigger(words)?) } else { None };
    let faults = match regions::faults(&script.regions, words)? {
        Some(faults) => faults,
        None => vec![what(words)?],
    };
    words.expect("for")?;
    let until = from.after(words.duration()?).min(words.size()?.end);
    Ok(faults
        .into_iter()
        .map(|(kind, fault)| Planned { from, until, kind, fault, trigger })
        .collect())
}

fn trigger(words: &mut Words<'_>) -> Read<Trigger> {
    let name = words.next("a moment")?;
    let moment = MOMENTS.iter().find(|(known, _)| *known == name).ok_or_else(|| {
        let known: Vec<&str> = MOMENTS.iter().map(|(name, _)| *name).collect();
        format!("`{name}` is not a moment; known: {}", known.join(", "))
    })?;
    let lag = if words.may("after") { words.duration()? } else { Duration::ZERO };
    let timeout = if words.may("within") { words.duration()? } else { TIMEOUT };
    Ok(Trigger { moment: moment.1, lag, timeout })
}

fn what(words: &mut Words<'_>) -> Read<(FaultKind, Fault)> {
    Ok(match words.next("a fault")? {
        "crash" => crash(words)?,
        "fail-reads" => {
            (FaultKind::BitFlip, Fault::LostValues { target: words.target()?, passes: true })
        }
        "lose-values" => {
            (FaultKind::BitFlip, Fault::LostValues { target: words.target()?, passes: false })
        }
        "rot" => (FaultKind::BitFlip, Fault::Rot { target: words.target()? }),
        "blackout" => (FaultKind::Blackout, Fault::Blackout),
        "pause" => (FaultKind::Pause, Fault::Pause { target: words.target()? }),
        "isolate" => {
            let target = words.target()?;
            (FaultKind::Isolate, Fault::Isolate { target, clients: Reach::Open })
        }
        "mute" => one_way(words, Direction::Outgoing)?,
        "deafen" => one_way(words, Direction::Incoming)?,
        "stall" => {
            let (target, extra) = words.slowed()?;
            (FaultKind::DiskStall, Fault::DiskStall { target, extra })
        }
        "hang" => (FaultKind::DiskHang, Fault::DiskHang { target: words.target()? }),
        "slow" => {
            let (target, extra) = words.slowed()?;
            (FaultKind::SlowLink, Fault::SlowLink { target, extra })
        }
        "fill" => {
            let target = words.target()?;
            (FaultKind::DiskFull, Fault::DiskFull { target, short_writes: 0 })
        }
        "fail-sync" => (FaultKind::SyncFails, Fault::SyncFails { target: words.target()? }),
        "transfer" => {
            let shard = words.shard()?;
            words.expect("to")?;
            let to = words.node()?.0 as usize - 1;
            (FaultKind::Transfer, Fault::Transfer { shard: shard.0 as usize - 1, to })
        }
        "part" => {
            let mut side = 0;
            for number in words.next("nodes, as 1,2")?.split(',') {
                side |= 1 << (words.size()?.node(number)?.0 - 1);
            }
            (FaultKind::Partition, Fault::Partition { side })
        }
        name @ ("set-back-clocks" | "advance-clocks") => {
            words.expect("by")?;
            let ms = i64::from(u32::try_from(words.duration()?.as_millis()).unwrap_or(u32::MAX));
            let by_ms = if name == "advance-clocks" { ms } else { -ms };
            (FaultKind::WrongMajority, Fault::WrongMajority { by_ms, restarts: false })
        }
        "sleep" => {
            words.expect("by")?;
            let ms = i64::from(u32::try_from(words.duration()?.as_millis()).unwrap_or(u32::MAX));
            (FaultKind::Sleep, Fault::Sleep { ms })
        }
        "storm" => (FaultKind::Storm, Fault::Storm),
        other => {
            return Err(format!(
                "`{other}` is not a fault; known: crash, rot, blackout, pause, isolate, mute, \
                 deafen, stall, hang, slow, fill, fail-sync, transfer, part, storm, cut, lose, \
                 set-back-clocks, advance-clocks, sleep"
            ));
        }
    })
}

fn crash(words: &mut Words<'_>) -> Read<(FaultKind, Fault)> {
    let target = words.target()?;
    let lost = if words.may("losing") { Some(words.next("what is lost")?) } else { None };
    let (kind, damage) = match lost {
        None => (FaultKind::Crash, Damage::None),
        Some("engine") => (FaultKind::Crash, Damage::LostEngine),
        Some("bit") => (FaultKind::BitFlip, Damage::BitFlip),
        Some("stretch") => (FaultKind::LostStretch, Damage::LostStretch),
        Some(other) => return Err(format!("`{other}` can't be lost; known: bit, stretch, engine")),
    };
    Ok((kind, Fault::Crash { target, damage }))
}

fn one_way(words: &mut Words<'_>, direction: Direction) -> Read<(FaultKind, Fault)> {
    Ok((FaultKind::OneWay, Fault::OneWay { target: words.target()?, direction }))
}

fn duration(text: &str) -> Read<Duration> {
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let number = digits.parse::<u32>().ok().map(u64::from);
    match (number, &text[digits.len()..]) {
        (Some(number), "ms") => Ok(Duration::from_millis(number)),
        (Some(number), "s") => Ok(Duration::from_secs(number)),
        _ => Err(format!("`{text}` is not a duration, for example 200ms or 3s")),
    }
}

/// The words of a line, and the size of the runs that they are about.
pub(super) struct Words<'a>(SplitWhitespace<'a>, Option<Size>);

impl<'a> Words<'a> {
    pub(super) fn size(&self) -> Read<&Size> {
        self.1.as_ref().ok_or_else(|| "this needs the size of the run".to_owned())
    }

    pub(super) fn next(&mut self, wanted: &str) -> Read<&'a str> {
        self.0.next().ok_or_else(|| format!("the line ends where {wanted} is expected"))
    }

    pub(super) fn expect(&mut self, word: &str) -> Read<()> {
        match self.next(&format!("`{word}`"))? {
            found if found == word => Ok(()),
            found => Err(format!("`{found}` found where `{word}` is expected")),
        }
    }

    /// Takes the next word if it is this one.
    pub(super) fn may(&mut self, word: &str) -> bool {
        let is_next = self.0.clone().next() == Some(word);
        if is_next {
            self.0.next();
        }
        is_next
    }

    fn number<T: FromStr<Err: Display>>(&mut self, wanted: &str) -> Read<T> {
        let text = self.next(wanted)?;
        text.parse().map_err(|error| format!("`{text}` is not a number: {error}"))
    }

    pub(super) fn duration(&mut self) -> Read<Duration> {
        duration(self.next("a duration")?)
    }

    fn node(&mut self) -> Read<NodeId> {
        self.expect("node")?;
        let text = self.next("a node")?;
        self.size()?.node(text)
    }

    pub(super) fn shard(&mut self) -> Read<ShardId> {
        self.expect("shard")?;
        let text = self.next("a shard")?;
        numbered("shard", text, self.size()?.shards).map(ShardId)
    }

    /// `node N WORD shard S`.
    fn replica(&mut self, word: &str) -> Read<(NodeId, ShardId)> {
        let node = self.node()?;
        self.expect(word)?;
        Ok((node, self.shard()?))
    }

    fn target(&mut self) -> Read<Target> {
        match self.next("a target")? {
            "actor" => Ok(Target::Actor),
            "node" => {
                let text = self.next("a node")?;
                Ok(Target::Node(self.size()?.node(text)?.0 as usize - 1))
            }
            "leader" => {
                self.expect("of")?;
                Ok(Target::LeaderOf(self.shard()?.0 as usize - 1))
            }
            other => {
                Err(format!("`{other}` is not a target; known: node N, leader of shard S, actor"))
            }
        }
    }

    fn slowed(&mut self) -> Read<(Target, Duration)> {
        let target = self.target()?;
        self.expect("by")?;
        Ok((target, self.duration()?))
    }

    fn rest(&mut self) -> String {
        self.0.by_ref().collect::<Vec<_>>().join(" ")
    }

    fn end(&mut self) -> Read<()> {
        match self.0.next() {
            None => Ok(()),
            Some(word) => Err(format!("`{word}` is one word too many")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_statement_is_read() {
        let script = read(
            "# A comment.\n\
             set nodes 5\n\
             set shards 1\n\
             set duration-ms 3000\n\
             network calm\n\
             \n\
             operator 1s add node 4 to shard 1 as witness\n\
             operator 2s remove node 4 from shard 1\n\
             at 300ms on install after 1ms within 2s crash actor losing bit for 40ms\n\
             at 200ms transfer shard 2 to node 3 for 1ms\n\
             reach a snapshot was installed\n",
        )
        .unwrap();
        let at = |ms| Time::ZERO.after(Duration::from_millis(ms));
        assert_eq!((script.setting("nodes"), script.setting("lanes")), (Some(5), None));
        let (node, shard) = (NodeId(4), ShardId(1));
        assert_eq!(
            script.operating,
            Operating::Listed(vec![
                (at(1_000), Change::Members(node, shard, MemberGoal::Add(Role::Witness))),
                (at(2_000), Change::Members(node, shard, MemberGoal::Remove)),
            ])
        );
        assert_eq!(script.faults[0].fault, Fault::Transfer { shard: 1, to: 2 });
        let crash = Fault::Crash { target: Target::Actor, damage: Damage::BitFlip };
        let trigger = Trigger {
            moment: Moment::Install,
            lag: Duration::from_millis(1),
            timeout: Duration::from_secs(2),
        };
        assert_eq!(
            script.faults[1],
            Planned {
                from: at(300),
                until: at(340),
                kind: FaultKind::BitFlip,
                fault: crash,
                trigger: Some(trigger),
            }
        );
        assert_eq!(script.reach, ["a snapshot was installed"]);
    }

    #[test]
    fn syntax_error_names_its_line() {
        for (text, expected) in [
            ("\njump", "line 5: `jump` is not a statement"),
            ("set noses 3", "line 4: `noses` is not a setting; known: nodes,"),
            ("set nodes 9", "line 4: nodes is 9, it must be from 1 to 7"),
            ("set nodes", "line 4: the line ends where a number is expected"),
            ("at 3 blackout for 1s", "line 4: `3` is not a duration"),
            ("at 99999999999s blackout for 1s", "is not a duration"),
            ("at 3s blackout for 1s or 2s", "line 4: `or` is one word too many"),
            ("at 3s pause node 8 for 1s", "`8` is not a node, they are numbered from 1 to 5"),
            ("at 5s blackout for 1s", "`5s` is after the faults' end"),
            ("at 3s pause you for 1s", "`you` is not a target"),
            ("at 3s on friday blackout for 1s", "`friday` is not a moment; known: vote,"),
            ("at 3s crash node 1 losing heart for 1s", "`heart` can't be lost"),
            ("operator 1s marry node 1 to shard 2", "`marry` is not a change"),
            ("operator 1s add node 1 in shard 2", "`in` found where `to` is expected"),
            (
                "operator 1s add node 1 to shard 0",
                "`0` is not a shard, they are numbered from 1 to 3",
            ),
            ("reach the moon", "`the moon` is not a mark"),
        ] {
            let size = "set nodes 5\nset shards 2\nset duration-ms 5000\n";
            let error = read(&format!("{size}{text}")).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
        let error = read("set nodes 3\nat 1s storm for 1s").unwrap_err().to_string();
        assert_eq!(error, "line 2: `set duration-ms` must come before this");
    }
}
