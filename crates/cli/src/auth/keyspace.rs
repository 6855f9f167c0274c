//! Permissions name their keyspace, so they outlive it and apply to the next one of that name.

use atoll_client::{Auth, AuthChange, Client};

use crate::exit::Problem;
use crate::output::note;

/// Names the roles with permissions in a keyspace that was just created or dropped, and the users
/// whose JetStream is there. A failed lookup only omits the notes.
pub(crate) async fn note_roles(client: &Client, keyspace: &str) {
    // Only a caller that may read the roles has any in its catalog.
    let Ok(catalog) = client.newest_catalog().await else { return };
    let mut roles: Vec<_> = revocations(catalog.auth(), keyspace).map(|(role, _)| role).collect();
    roles.dedup();
    if !roles.is_empty() {
        note!(
            "warning: roles with permissions in any keyspace named {keyspace}: {}; see atoll role list",
            roles.join(", ")
        );
    }
    let users = catalog.auth().users.iter();
    let users = users.filter(|(_, it)| it.jetstream_keyspace.as_deref() == Some(keyspace));
    let users: Vec<_> = users.map(|(name, _)| name.as_str()).collect();
    if !users.is_empty() {
        note!("users whose JetStream is in any keyspace named {keyspace}: {}", users.join(", "));
    }
}

/// Revokes all permissions in a keyspace.
pub(crate) async fn revoke_all(client: &Client, keyspace: &str) -> Result<(), Problem> {
    let auth = client.auth().await?;
    for (role, change) in Vec::from_iter(revocations(&auth, keyspace)) {
        client.change_auth(&change).await?;
        note!("permission revoked from {role}");
    }
    Ok(())
}

fn revocations<'a>(
    auth: &'a Auth,
    keyspace: &'a str,
) -> impl Iterator<Item = (&'a str, AuthChange)> {
    auth.roles.iter().flat_map(move |(name, role)| {
        let permissions = role.permissions.iter().filter(move |it| it.keyspace == keyspace);
        permissions.map(move |it| (name.as_str(), AuthChange::revoke(name, it.clone())))
    })
}
