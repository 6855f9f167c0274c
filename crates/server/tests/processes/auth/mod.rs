//! Users, roles and permissions on every port.

mod buffers;
mod bulk;
mod cli;
pub(crate) mod grpc;
mod leases;
mod library;
mod lists;
mod names;
pub(crate) mod nats;
mod paged_reads;
mod publishers;
mod subjects;
pub(crate) mod teams;
mod transact;
mod watch_shares;

use std::time::Duration;

use atoll_client::{
    Action, AuthChange, AuthMode, Client, Code, Failure, KeyEnd, Options, Permission, Secret,
    password,
};

use crate::harness::{Cluster, eventually};

const LONG: Duration = Duration::from_secs(60);
pub(crate) const PASSWORD: &str = "correct-horse";

/// Enables users and returns a client of `root`. User `app` may read and write `app/` and read
/// `shared/` in the keyspaces `default` and `etcd`; user `guest` has no role.
pub(crate) async fn enable(cluster: &Cluster) -> Client {
    let root = add_users(cluster).await;
    enforce(&root).await;
    root
}

async fn enforce(root: &Client) {
    eventually("all nodes enforce users", LONG, async || {
        match root.set_auth_mode(AuthMode::On).await {
            Ok(done) if done.pending.is_empty() => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

/// Adds the users of [`enable`].
pub(crate) async fn add_users(cluster: &Cluster) -> Client {
    let root = log_in(cluster, "root").await;
    let mut changes = vec![AuthChange::AddRole { role: "app".into() }];
    for keyspace in ["default", "etcd"] {
        for (action, prefix) in [(Action::ReadWrite, "app/"), (Action::Read, "shared/")] {
            let (start, end) = (prefix.into(), KeyEnd::of_prefix(prefix.as_bytes()));
            let permission = Permission { keyspace: keyspace.into(), start, end, action };
            changes.push(AuthChange::Grant { role: "app".into(), permission });
        }
    }
    let password = password::hash(&Secret::new(PASSWORD)).expect("a valid password");
    for user in ["root", "app", "guest"] {
        let roles = if user == "guest" { vec![] } else { vec![user.into()] };
        changes.push(AuthChange::AddUser { user: user.into(), password: password.clone(), roles });
    }
    for change in changes {
        root.change_auth(&change).await.expect("a valid change");
    }
    root
}

pub(crate) async fn log_in(cluster: &Cluster, user: &str) -> Client {
    let builder = Client::builder().addresses(cluster.endpoints().split(','));
    let builder = builder.options(Options { timeout: LONG, ..Options::default() });
    builder.login(user, Secret::new(PASSWORD)).connect().await.expect("a login")
}

/// Lets `app` and `guest` use the subjects that nothing names, as the users of an upgraded cluster may.
pub(crate) async fn open_subjects(root: &Client) {
    for user in ["app", "guest"] {
        let (user, role) = (user.to_owned(), atoll_cluster::auth::OPEN_SUBJECTS.to_owned());
        root.change_auth(&AuthChange::GrantRole { user, role }).await.expect("a user");
    }
}

/// Gives the user `guest` a role with this permission.
pub(crate) async fn grant_guest(root: &Client, permission: Permission) {
    let (user, role) = ("guest".to_owned(), "guest".to_owned());
    if !root.auth().await.expect("the roles").roles.contains_key(&role) {
        root.change_auth(&AuthChange::AddRole { role: role.clone() }).await.expect("a role");
        root.change_auth(&AuthChange::GrantRole { user, role: role.clone() })
            .await
            .expect("a user");
    }
    root.change_auth(&AuthChange::Grant { role, permission }).await.expect("a permission");
}

#[track_caller]
fn assert_denied<T>(result: Result<T, Failure>) {
    assert_eq!(result.err().map(|failure| failure.code), Some(Code::PermissionDenied));
}

pub(crate) fn revoke_shared(keyspace: &str) -> AuthChange {
    let (start, end) = ("shared/".into(), KeyEnd::of_prefix(b"shared/"));
    AuthChange::Revoke { role: "app".into(), keyspace: keyspace.into(), start, end }
}

/// Runs a command line, and checks its exit code and that it prints `text`.
pub(crate) async fn expect(cluster: &Cluster, line: &str, code: i32, text: &str) {
    let (exit, output) = cluster.run(&line.split(' ').collect::<Vec<_>>()).await;
    assert!(exit == code && output.contains(text), "{line}: exit code {exit}: {output}");
}

/// Runs a command line without `--endpoints`, with the same checks.
pub(crate) fn expect_local(cluster: &Cluster, line: &str, code: i32, text: &str) {
    let mut command = crate::harness::command(cluster.folder());
    let done = command.args(line.split(' ')).output().expect("the binary runs");
    let output = String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned();
    assert!(done.status.code() == Some(code) && output.contains(text), "{line}: {output}");
}
