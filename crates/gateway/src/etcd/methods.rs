//! The methods of etcd's API.

use std::sync::LazyLock;

use prost_reflect::{DescriptorPool, MethodDescriptor};

/// Each method's gRPC path, and its JSON routes below `/v3/`. The most frequent are first.
pub(crate) const METHODS: &[(&str, &[&str])] = &[
    ("/etcdserverpb.KV/Range", &["kv/range"]),
    ("/etcdserverpb.KV/Put", &["kv/put"]),
    ("/etcdserverpb.KV/Txn", &["kv/txn"]),
    ("/etcdserverpb.KV/DeleteRange", &["kv/deleterange"]),
    ("/etcdserverpb.KV/Compact", &["kv/compaction"]),
    ("/etcdserverpb.KV/RangeStream", &[]),
    ("/v3lockpb.Lock/Lock", &["lock/lock"]),
    ("/v3lockpb.Lock/Unlock", &["lock/unlock"]),
    ("/etcdserverpb.Watch/Watch", &["watch"]),
    ("/etcdserverpb.Lease/LeaseGrant", &["lease/grant"]),
    ("/etcdserverpb.Lease/LeaseRevoke", &["lease/revoke", "kv/lease/revoke"]),
    ("/etcdserverpb.Lease/LeaseKeepAlive", &["lease/keepalive"]),
    ("/etcdserverpb.Lease/LeaseTimeToLive", &["lease/timetolive", "kv/lease/timetolive"]),
    ("/etcdserverpb.Lease/LeaseLeases", &["lease/leases", "kv/lease/leases"]),
    ("/v3electionpb.Election/Campaign", &["election/campaign"]),
    ("/v3electionpb.Election/Proclaim", &["election/proclaim"]),
    ("/v3electionpb.Election/Leader", &["election/leader"]),
    ("/v3electionpb.Election/Observe", &["election/observe"]),
    ("/v3electionpb.Election/Resign", &["election/resign"]),
    ("/etcdserverpb.Cluster/MemberAdd", &["cluster/member/add"]),
    ("/etcdserverpb.Cluster/MemberRemove", &["cluster/member/remove"]),
    ("/etcdserverpb.Cluster/MemberUpdate", &["cluster/member/update"]),
    ("/etcdserverpb.Cluster/MemberList", &["cluster/member/list"]),
    ("/etcdserverpb.Cluster/MemberPromote", &["cluster/member/promote"]),
    ("/etcdserverpb.Maintenance/Alarm", &["maintenance/alarm"]),
    ("/etcdserverpb.Maintenance/Status", &["maintenance/status"]),
    ("/etcdserverpb.Maintenance/Defragment", &["maintenance/defragment"]),
    ("/etcdserverpb.Maintenance/Hash", &["maintenance/hash"]),
    ("/etcdserverpb.Maintenance/HashKV", &["maintenance/hashkv"]),
    ("/etcdserverpb.Maintenance/Snapshot", &["maintenance/snapshot"]),
    ("/etcdserverpb.Maintenance/MoveLeader", &["maintenance/transfer-leadership"]),
    ("/etcdserverpb.Auth/AuthEnable", &["auth/enable"]),
    ("/etcdserverpb.Auth/AuthDisable", &["auth/disable"]),
    ("/etcdserverpb.Auth/AuthStatus", &["auth/status"]),
    ("/etcdserverpb.Auth/Authenticate", &["auth/authenticate"]),
    ("/etcdserverpb.Auth/UserAdd", &["auth/user/add"]),
    ("/etcdserverpb.Auth/UserGet", &["auth/user/get"]),
    ("/etcdserverpb.Auth/UserList", &["auth/user/list"]),
    ("/etcdserverpb.Auth/UserDelete", &["auth/user/delete"]),
    ("/etcdserverpb.Auth/UserChangePassword", &["auth/user/changepw"]),
    ("/etcdserverpb.Auth/UserGrantRole", &["auth/user/grant"]),
    ("/etcdserverpb.Auth/UserRevokeRole", &["auth/user/revoke"]),
    ("/etcdserverpb.Auth/RoleAdd", &["auth/role/add"]),
    ("/etcdserverpb.Auth/RoleGet", &["auth/role/get"]),
    ("/etcdserverpb.Auth/RoleList", &["auth/role/list"]),
    ("/etcdserverpb.Auth/RoleDelete", &["auth/role/delete"]),
    ("/etcdserverpb.Auth/RoleGrantPermission", &["auth/role/grant"]),
    ("/etcdserverpb.Auth/RoleRevokePermission", &["auth/role/revoke"]),
];

pub(crate) static SCHEMA: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(atoll_wire::DESCRIPTORS).expect("the schema was compiled by this build")
});

/// Returns the schema of the method with this gRPC path.
pub(crate) fn descriptor(path: &str) -> Option<MethodDescriptor> {
    let (service, name) = path.strip_prefix('/')?.split_once('/')?;
    SCHEMA.get_service_by_name(service)?.methods().find(|method| method.name() == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_has_the_methods_of_the_schema() {
        let services = SCHEMA.services().filter(|it| !it.full_name().starts_with("atoll."));
        let count: usize = services.map(|service| service.methods().len()).sum();
        let listed = std::collections::BTreeSet::from_iter(METHODS.iter().map(|(path, _)| *path));
        assert_eq!(listed.iter().filter_map(|path| descriptor(path)).count(), count);
        assert_eq!(METHODS.len(), count);
    }
}
