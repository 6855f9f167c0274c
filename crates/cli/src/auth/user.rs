//! `user`: users, their passwords and their roles.

use atoll_client::{AuthChange, Code};
use atoll_cluster::auth::{Check, JETSTREAM_DEFAULT};
use clap::{Args, Subcommand};

use super::{NewPasswordArgs, apply, hash, report};
use crate::connect::ConnectArgs;
use crate::context::check_user_name;
use crate::exit::{Ended, Problem};
use crate::output::{Format, note, print_line, table};

/// `atoll user`.
#[derive(Args)]
pub struct UserArgs {
    #[command(subcommand)]
    command: UserCommand,
}

#[derive(Subcommand)]
enum UserCommand {
    /// Add a user
    Add {
        #[command(flatten)]
        user: UserName,
        /// Role to grant; may be repeated
        #[arg(long = "role", value_name = "ROLE")]
        roles: Vec<String>,
        #[command(flatten)]
        password: NewPasswordArgs,
    },
    /// Change a user's password and invalidate their logins; users may change their own
    #[command(visible_alias = "passwd")]
    Password {
        #[command(flatten)]
        user: UserName,
        #[command(flatten)]
        password: NewPasswordArgs,
    },
    /// Grant a role to a user
    Grant(UserRole),
    /// Revoke a role from a user
    Revoke(UserRole),
    /// Choose the keyspace of a user's JetStream streams and buckets; moves no data
    Jetstream {
        #[command(flatten)]
        user: UserName,
        /// Name of the keyspace; every user begins with `default`
        keyspace: String,
    },
    /// List users and their roles
    List(ConnectArgs),
    /// Delete a user
    Delete(UserName),
}

#[derive(Args)]
struct UserName {
    /// Name of the user
    name: String,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Args)]
struct UserRole {
    #[command(flatten)]
    user: UserName,
    /// Name of the role
    role: String,
}

impl UserArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        match self.command {
            UserCommand::Add { user: UserName { name: user, connect }, roles, password } => {
                check_user_name(&user)?;
                let (done, password) = (format!("user {user} added"), password.hash(&user)?);
                apply(&connect, done, AuthChange::AddUser { user, password, roles }).await
            }
            UserCommand::Password { user: UserName { name: user, connect }, password } => {
                set_password(&connect, user, &password).await
            }
            UserCommand::Grant(UserRole { user: UserName { name: user, connect }, role }) => {
                let done = format!("role {role} granted to {user}");
                apply(&connect, done, AuthChange::GrantRole { user, role }).await
            }
            UserCommand::Revoke(UserRole { user: UserName { name: user, connect }, role }) => {
                let done = format!("role {role} revoked from {user}");
                apply(&connect, done, AuthChange::RevokeRole { user, role }).await
            }
            UserCommand::Delete(UserName { name: user, connect }) => {
                let done = format!("user {user} deleted");
                apply(&connect, done, AuthChange::DeleteUser { user }).await
            }
            UserCommand::Jetstream { user: UserName { name: user, connect }, keyspace } => {
                set_jetstream_keyspace(&connect, user, &keyspace).await
            }
            UserCommand::List(connect) => list(&connect).await.map(|()| Ended::Success),
        }
    }
}

async fn set_password(
    connect: &ConnectArgs,
    user: String,
    new: &NewPasswordArgs,
) -> Result<Ended, Problem> {
    let (old, new) = (connect.password_as(&user)?, new.read(&user)?);
    let (done, password) = (format!("password of {user} set"), hash(new.as_ref())?);
    if let (Some(old), Some(new)) = (&old, &new) {
        match connect.client().await?.change_own_password(old, new).await {
            // Users are off.
            Err(failure) if failure.code == Code::PreconditionFailed => {}
            response => return report(&done, &response?, connect.output),
        }
    }
    apply(connect, done, AuthChange::SetPassword { user, password }).await
}

async fn set_jetstream_keyspace(
    connect: &ConnectArgs,
    user: String,
    keyspace: &str,
) -> Result<Ended, Problem> {
    let client = connect.client().await?;
    let auth = client.auth().await?;
    let rights = auth.rights_of(auth.user(&user)?);
    let done = format!("JetStream of {user} is in keyspace {keyspace}");
    let change = AuthChange::SetJetStreamKeyspace { user: user.clone(), keyspace: keyspace.into() };
    let response = client.change_auth(&change).await?;
    let (catalog, old) = (client.catalog(), rights.jetstream_keyspace());
    if catalog.keyspace(keyspace).is_none() {
        note!("warning: keyspace {keyspace} does not exist; JetStream is refused until it does");
    }
    if (Check { rights: &rights, keyspace }).member().is_err() {
        note!("warning: {user} has no permission in keyspace {keyspace}; see atoll role grant");
    }
    if old != keyspace && catalog.stream_subjects().iter().any(|(name, _)| name.0 == old) {
        note!("the streams of keyspace {old} stay there, and keep their subjects");
    }
    report(&done, &response, connect.output)
}

async fn list(connect: &ConnectArgs) -> Result<(), Problem> {
    let auth = connect.client_for_reads().await?.auth().await?;
    let has_keyspaces = auth.users.values().any(|it| it.jetstream_keyspace.is_some());
    let mut rows = match has_keyspaces {
        true => table(["user", "password", "roles", "jetstream"]),
        false => table(["user", "password", "roles"]),
    };
    for (name, user) in &auth.users {
        let has_password = !user.password.hash.expose().is_empty();
        let roles: Vec<&str> = user.roles.iter().map(String::as_str).collect();
        if connect.output == Format::Json {
            let mut line =
                serde_json::json!({ "user": name, "has_password": has_password, "roles": roles });
            if let Some(keyspace) = &user.jetstream_keyspace {
                line["jetstream_keyspace"] = keyspace.as_str().into();
            }
            print_line(line)?;
        }
        let (password, roles) = (if has_password { "yes" } else { "no" }, roles.join(", "));
        let mut row = vec![name.as_str(), password, roles.as_str()];
        if has_keyspaces {
            row.push(user.jetstream_keyspace.as_deref().unwrap_or(JETSTREAM_DEFAULT));
        }
        rows.add_row(row);
    }
    if connect.output == Format::Table { print_line(rows) } else { Ok(()) }
}
