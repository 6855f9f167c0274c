//! `cluster status`: tables that fit into 80 columns.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_client::health::catch_up;
use atoll_client::{
    ClusterStatus, ClusterUsage, NodeMode, NodeStatus, Region, ReplicaStatus, RoundTrips,
    UsableNames,
};
use atoll_cluster::{Catalog, ReportedState};
use comfy_table::{ColumnConstraint, ContentArrangement, Table};
use serde_json::{Value, json};

use crate::exit::Problem;
use crate::output::{print_line, table};
use atoll_client::json::{add_regions, add_usage, status_json};

const COLUMNS: u16 = 80;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Width {
    Narrow,
    Wide,
}

/// The status with each node's usage and placement policy.
pub(crate) fn json(
    status: &ClusterStatus,
    (usage, trips): &(ClusterUsage, RoundTrips),
    catalog: &Catalog,
) -> Value {
    let mut value = status_json(status);
    add_usage(&mut value, usage);
    add_regions(&mut value, catalog);
    let trips = trips.iter().map(|((from, to), time)| {
        json!({ "from": from.as_str(), "to": to.as_str(), "ms": time.as_secs_f64() * 1000.0 })
    });
    value["round_trips"] = trips.collect();
    for (i, node) in status.nodes.iter().enumerate() {
        let (policy, object) = (catalog.balance().node(node.node.id), &mut value["nodes"][i]);
        object["zone"] = json!(policy.zone);
        object["lost"] = json!(policy.is_lost);
        object["placement"] = json!(match policy.mode {
            NodeMode::Automatic => "automatic",
            NodeMode::Manual => "manual",
            NodeMode::Draining => "draining",
        });
    }
    value
}

pub(crate) fn print(
    status: &ClusterStatus,
    (usage, trips): &(ClusterUsage, RoundTrips),
    catalog: &Catalog,
    usable: &UsableNames,
    width: Width,
) -> Result<(), Problem> {
    print_line(format!("cluster {:016x}", status.cluster_id))?;
    let facts: Vec<_> = status.nodes.iter().filter_map(|n| n.facts.as_ref().ok()).collect();
    // A new node switches to the catalog's format a moment after its start.
    let format = facts.iter().map(|f| f.format.max(catalog.format())).max();
    let supported = facts.iter().map(|f| f.format_max).min();
    if let (Some(format), Some(supported)) = (format, supported)
        && format < supported
    {
        print_line(format!(
            "format {format}; all nodes support {supported}: run atoll cluster upgrade"
        ))?;
    }
    let mut nodes =
        table(["node", "clients", "peers", "state", "leads", "disk", "free", "memory", "up"]);
    nodes.add_rows(status.nodes.iter().map(node_row));
    print_line(fit(nodes, width, 2))?;
    usage_lines(usage).iter().try_for_each(print_line)?;
    catch_up::check(usage).try_for_each(|it| print_line(it.message))?;
    region_lines(catalog, trips).iter().try_for_each(|line| print_line(wrap(line)))?;
    notes(status, catalog).iter().try_for_each(|note| print_line(wrap(note)))?;
    let mut shards = table([
        "shard", "keyspace", "node", "state", "term", "commit", "applied", "lag", "revision",
    ]);
    let mut replicas: Vec<&ReplicaStatus> =
        status.nodes.iter().filter_map(|n| n.replicas.as_ref().ok()).flatten().collect();
    replicas.sort_by_key(|r| (r.shard, r.node));
    let lag = status.lags();
    for r in replicas {
        let keyspace = catalog.live_shard(r.shard).and_then(|d| catalog.keyspace_name(d.keyspace));
        shards.add_row([
            r.shard.to_string(),
            keyspace.filter(|name| usable.contains(name)).unwrap_or_default().to_owned(),
            r.node.to_string(),
            r.state.to_owned(),
            r.term.to_string(),
            r.commit_index.to_string(),
            r.applied_index.to_string(),
            lag(r).map_or_else(|| "?".to_owned(), |lag| lag.to_string()),
            r.revision.to_string(),
        ]);
    }
    print_line(fit(shards, width, 5))
}

fn node_row(status: &NodeStatus) -> Vec<String> {
    let node = &status.node;
    let mut row = vec![node.id.to_string(), node.client_address.clone(), node.peer_address.clone()];
    row.extend(match &status.replicas {
        Ok(none) if none.is_empty() && status.facts.is_err() => ["down".to_owned(), String::new()],
        Err(_) => ["down".to_owned(), String::new()],
        Ok(replicas) => {
            let leads = replicas.iter().filter(|r| r.state() == ReportedState::Leader).count();
            ["up".to_owned(), format!("{leads}/{}", replicas.len())]
        }
    });
    if let Ok(facts) = &status.facts {
        row.extend([facts.disk_used_bytes, facts.disk_free_bytes, facts.memory_bytes].map(size));
        row.push(age(facts.uptime));
    }
    row
}

/// Hides the `optional` column of a narrow table, and wraps long names in the second one.
fn fit(mut table: Table, width: Width, optional: usize) -> Table {
    if width == Width::Wide {
        return table;
    }
    table.set_content_arrangement(ContentArrangement::Dynamic).set_width(COLUMNS);
    for (i, column) in table.column_iter_mut().enumerate() {
        column.set_padding((u16::from(i == 0), 1));
        if i == optional {
            column.set_constraint(ColumnConstraint::Hidden);
        } else if i != 1 {
            column.set_constraint(ColumnConstraint::ContentWidth);
        }
    }
    table
}

/// The load and the bytes of each node. The table has no room for them.
fn usage_lines(usage: &ClusterUsage) -> Vec<String> {
    let nodes = usage.nodes.values();
    let (load, bytes) = nodes.fold((0, 0), |sum, it| (sum.0 + it.load, sum.1 + it.bytes));
    let times = |part: u64, sum: u64| match sum {
        0 => String::new(),
        _ => {
            format!(" ({:.1} times the mean)", part as f64 * usage.nodes.len() as f64 / sum as f64)
        }
    };
    let lines = usage.nodes.iter().map(|(id, it)| {
        let (load, bytes) = (times(it.load, load), times(it.bytes, bytes));
        wrap(&format!("node {id}: load {}{load}, data {}{bytes}", it.load, size(it.bytes)))
    });
    lines.collect()
}

/// The nodes of each region, and its round trips to the others.
fn region_lines(catalog: &Catalog, trips: &RoundTrips) -> Vec<String> {
    let mut regions = BTreeMap::<&Region, Vec<String>>::new();
    for (node, region) in catalog.balance().regions() {
        regions.entry(region).or_default().push(node.to_string());
    }
    let lines = regions.into_iter().map(|(region, nodes)| {
        let own = trips.iter().filter(|((from, _), _)| from == region);
        let own = own.map(|((_, to), time)| format!("{to} {:.0} ms", time.as_secs_f64() * 1000.0));
        let own =
            own.reduce(|a, b| format!("{a}, {b}")).map(|all| format!("; round trip to {all}"));
        format!("region {region}: node {}{}", nodes.join(", "), own.unwrap_or_default())
    });
    lines.collect()
}

/// Notes printed below the node table, for details too long or too rare for a column.
fn notes(status: &ClusterStatus, catalog: &Catalog) -> Vec<String> {
    let (mut notes, mut zones) = (Vec::new(), BTreeMap::<String, Vec<String>>::new());
    for node in &status.nodes {
        let (id, policy) = (node.node.id, catalog.balance().node(node.node.id));
        if let Err(failure) = &node.replicas {
            let state = if policy.is_lost { "lost" } else { "down" };
            notes.push(format!("node {id} is {state}: {}", failure.message));
        }
        let is_empty = catalog.descriptors().all(|d| d.dropped || d.role_of(id).is_none())
            && catalog.balance().moves().all(|(_, it)| it.from != Some(id));
        match policy.mode {
            NodeMode::Automatic => {}
            NodeMode::Manual => notes.push(format!("node {id} gets replicas by command only")),
            NodeMode::Draining if is_empty => notes.push(format!("node {id} is drained")),
            NodeMode::Draining => notes.push(format!("node {id} is draining")),
        }
        if !policy.zone.is_empty() {
            zones.entry(policy.zone).or_default().push(id.to_string());
        }
    }
    notes.extend(zones.iter().map(|(zone, ids)| format!("zone {zone}: node {}", ids.join(", "))));
    if !catalog.balance().settings().enabled {
        notes.push("balancing is off".to_owned());
    }
    notes
}

/// Breaks a line between words.
fn wrap(text: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < COLUMNS.into() => line.extend([" ", word]),
            Some(_) => lines.push(format!("  {word}")),
            None => lines.push(word.to_owned()),
        }
    }
    lines.join("\n")
}

/// Formats a size with a binary unit.
pub(crate) fn size(bytes: u64) -> String {
    let units = ["B", "KiB", "MiB", "GiB", "TiB"];
    let unit = (0..units.len() - 1).find(|u| bytes >> (10 * u) < 1024).unwrap_or(units.len() - 1);
    format!("{} {}", bytes >> (10 * unit), units[unit])
}

/// Formats a duration with its two largest units.
pub(crate) fn age(time: Duration) -> String {
    let seconds = time.as_secs();
    let parts = [(seconds / 86_400, "d"), (seconds / 3600 % 24, "h"), (seconds / 60 % 60, "m")];
    let all = parts.into_iter().chain([(seconds % 60, "s")]);
    let from_first = all.skip_while(|(n, unit)| *n == 0 && *unit != "s");
    from_first.take(2).map(|(n, unit)| format!("{n}{unit}")).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_times_are_short() {
        let sizes = [(0, "0 B"), (1023, "1023 B"), (1 << 20, "1 MiB"), (5 << 30, "5 GiB")];
        for (bytes, text) in sizes {
            assert_eq!(size(bytes), text);
        }
        assert_eq!(size(u64::MAX), "16777215 TiB");
        let times = [(0, "0s"), (61, "1m 1s"), (7200, "2h 0m"), (200_000, "2d 7h")];
        for (seconds, text) in times {
            assert_eq!(age(Duration::from_secs(seconds)), text);
        }
    }
}
