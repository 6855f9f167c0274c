//! Encoding and decoding of changes of keyspaces and users.

use atoll_base::{Code, Failure};
use atoll_cluster::auth::{Action, AuthChange, AuthMode, Password, Permission, Secret};
use atoll_cluster::catalog::region::RegionPolicy;
use atoll_cluster::plan::{Change, KeyspaceSpec};
use atoll_cluster::{Protocol, ShardOptions};
use atoll_wire::v1 as pb;
use pb::catalog_change::{Change as Wire, Rename, Renames};
use pb::user_change::{self as user, Change as WireUsers, RoleKeys, UserRole};

use super::malformed;
use super::read::{encode_end, range_end};

/// Encodes a change; `None` for one that the schema can't express, such as an import of users.
#[must_use]
pub fn encode_change(change: Change) -> Option<Wire> {
    Some(match change {
        // On the wire, 0 selects the default.
        Change::Create(spec, min, _) if [spec.replicas, spec.shards, min].contains(&Some(0)) => {
            return None;
        }
        Change::Create(spec, min_in_sync, policy) => Wire::Create(pb::KeyspaceSpec {
            name: spec.name,
            protocol: spec.protocol.name().to_owned(),
            replicas: spec.replicas.unwrap_or(0),
            shards: spec.shards.unwrap_or(0),
            split_keys: spec.split_keys,
            lease_reads: spec.options.lease_reads,
            history_revisions: spec.options.history_revisions,
            min_in_sync: min_in_sync.unwrap_or(0),
            regions: (!policy.is_empty()).then(|| encode_policy(&policy)),
        }),
        Change::Drop(name) => Wire::Drop(name),
        Change::Rename(names) => Wire::Rename(Renames {
            pairs: names.into_iter().map(|(from, to)| Rename { from, to }).collect(),
        }),
        Change::Users(change) => {
            Wire::Users(pb::UserChange { change: Some(encode_users(change)?) })
        }
    })
}

/// Decodes a change.
///
/// # Errors
/// `InvalidArgument` for an unknown one, and as [`decode_spec`].
pub fn decode_change(wire: Option<Wire>) -> Result<Change, Failure> {
    let unknown = || malformed("the change of the catalog is incomplete or unknown");
    Ok(match wire.ok_or_else(unknown)? {
        Wire::Create(spec) => {
            let min_in_sync = Some(spec.min_in_sync).filter(|min| *min != 0);
            let policy = decode_policy(spec.regions.as_ref())?;
            Change::Create(decode_spec(spec)?, min_in_sync, policy)
        }
        Wire::Drop(name) => Change::Drop(name),
        Wire::Rename(all) => {
            Change::Rename(all.pairs.into_iter().map(|it| (it.from, it.to)).collect())
        }
        Wire::Users(wire) => Change::Users(wire.change.and_then(decode_users).ok_or_else(unknown)?),
    })
}

/// Decodes the specification of a keyspace, without `min_in_sync` and `regions`.
///
/// # Errors
/// `Unsupported` for an unknown protocol.
pub fn decode_spec(wire: pb::KeyspaceSpec) -> Result<KeyspaceSpec, Failure> {
    let protocol = match wire.protocol.as_str() {
        "" => Protocol::Raft,
        name => Protocol::from_name(name).ok_or_else(|| {
            let offered: Vec<&str> = Protocol::ALL.iter().map(|p| p.name()).collect();
            let text = format!(
                "keyspace {} refused: protocol {name:?} is not offered, give {}",
                wire.name,
                offered.join(" or ")
            );
            Failure::new(Code::Unsupported, text)
        })?,
    };
    Ok(KeyspaceSpec {
        protocol,
        replicas: (wire.replicas != 0).then_some(wire.replicas),
        shards: (wire.shards != 0).then_some(wire.shards),
        split_keys: wire.split_keys,
        options: ShardOptions {
            lease_reads: wire.lease_reads,
            history_revisions: wire.history_revisions,
        },
        ..KeyspaceSpec::new(wire.name)
    })
}

/// Encodes a region policy.
#[must_use]
pub fn encode_policy(policy: &RegionPolicy) -> pb::RegionPolicy {
    pb::RegionPolicy {
        home: policy.home.as_ref().map(ToString::to_string).unwrap_or_default(),
        only: policy.only.iter().map(ToString::to_string).collect(),
        survives_region: policy.survives_region,
        read_in: policy.read_in.iter().map(ToString::to_string).collect(),
    }
}

/// Decodes a region policy; an absent one asks for nothing.
///
/// # Errors
/// `InvalidArgument` for a bad name of a region.
pub fn decode_policy(wire: Option<&pb::RegionPolicy>) -> Result<RegionPolicy, Failure> {
    let mut policy = RegionPolicy::default();
    let Some(wire) = wire else { return Ok(policy) };
    policy.home = (!wire.home.is_empty()).then(|| wire.home.parse()).transpose()?;
    policy.only = wire.only.iter().map(|name| name.parse()).collect::<Result<_, _>>()?;
    policy.survives_region = wire.survives_region;
    policy.read_in = wire.read_in.iter().map(|name| name.parse()).collect::<Result<_, _>>()?;
    Ok(policy)
}

fn encode_users(change: AuthChange) -> Option<WireUsers> {
    let login = |user, it: Password| user::Password {
        user,
        hash: it.hash.expose().to_owned(),
        stamp: it.stamp,
    };
    Some(match change {
        AuthChange::SetMode { mode, token_key } => WireUsers::SetMode(user::Mode {
            mode: mode as u32,
            token_key: token_key.expose().to_owned(),
        }),
        AuthChange::AddUser { user, password, roles } => {
            WireUsers::AddUser(user::NewUser { password: Some(login(user, password)), roles })
        }
        AuthChange::DeleteUser { user } => WireUsers::DeleteUser(user),
        AuthChange::SetPassword { user, password } => WireUsers::SetPassword(login(user, password)),
        AuthChange::GrantRole { user, role } => WireUsers::GrantRole(UserRole { user, role }),
        AuthChange::RevokeRole { user, role } => WireUsers::RevokeRole(UserRole { user, role }),
        AuthChange::AddRole { role } => WireUsers::AddRole(role),
        AuthChange::DeleteRole { role } => WireUsers::DeleteRole(role),
        AuthChange::Grant { role, permission: Permission { keyspace, start, end, action } } => {
            let keys = Some(RoleKeys { role, keyspace, start, end: encode_end(end) });
            WireUsers::Grant(user::Grant { keys, action: action as u32 })
        }
        AuthChange::Revoke { role, keyspace, start, end } => {
            WireUsers::Revoke(RoleKeys { role, keyspace, start, end: encode_end(end) })
        }
        AuthChange::SetJetStreamKeyspace { user, keyspace } => {
            WireUsers::SetJetstreamKeyspace(user::UserKeyspace { user, keyspace })
        }
        _ => return None,
    })
}

fn decode_users(wire: WireUsers) -> Option<AuthChange> {
    let login =
        |it: user::Password| (it.user, Password { hash: Secret::new(it.hash), stamp: it.stamp });
    Some(match wire {
        WireUsers::SetMode(it) => AuthChange::SetMode {
            mode: *[AuthMode::Off, AuthMode::Observe, AuthMode::On].get(it.mode as usize)?,
            token_key: Secret::new(it.token_key),
        },
        WireUsers::AddUser(it) => {
            let (user, password) = login(it.password?);
            AuthChange::AddUser { user, password, roles: it.roles }
        }
        WireUsers::DeleteUser(user) => AuthChange::DeleteUser { user },
        WireUsers::SetPassword(it) => {
            let (user, password) = login(it);
            AuthChange::SetPassword { user, password }
        }
        WireUsers::GrantRole(UserRole { user, role }) => AuthChange::GrantRole { user, role },
        WireUsers::RevokeRole(UserRole { user, role }) => AuthChange::RevokeRole { user, role },
        WireUsers::AddRole(role) => AuthChange::AddRole { role },
        WireUsers::DeleteRole(role) => AuthChange::DeleteRole { role },
        WireUsers::Grant(it) => {
            let RoleKeys { role, keyspace, start, end } = it.keys?;
            let (end, action) = (range_end(&start, end), *Action::ALL.get(it.action as usize)?);
            AuthChange::Grant { role, permission: Permission { keyspace, start, end, action } }
        }
        WireUsers::Revoke(RoleKeys { role, keyspace, start, end }) => {
            AuthChange::Revoke { role, keyspace, end: range_end(&start, end), start }
        }
        WireUsers::SetJetstreamKeyspace(user::UserKeyspace { user, keyspace }) => {
            AuthChange::SetJetStreamKeyspace { user, keyspace }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_catalog_change() {
        use prost::Message as _;
        // Each kind of change, with a first field that is a name, a number or missing.
        let fields: [&[u8]; 3] = [b"\x03\x0a\x01a", b"\x02\x08\x01", b"\0"];
        let samples = (1..16).flat_map(|kind: u8| fields.map(|it| [&[kind << 3 | 2], it].concat()));
        atoll_fuzz::check_from(samples, |bytes| {
            decode_change(pb::CatalogChange::decode(bytes).ok()?.change).ok()
        });
    }
}
