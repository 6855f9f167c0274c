//! `user`: users, their passwords and their roles.

use atoll_client::{AuthChange, Code};
use clap::{Args, Subcommand};

use super::{NewPasswordArgs, apply, hash, report};
use crate::connect::{ConnectArgs, check_user_name};
use crate::exit::{Ended, Problem};
use crate::output::{Format, print_line, table};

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
            // An older build, or users are off.
            Err(failure)
                if matches!(failure.code, Code::Unsupported | Code::PreconditionFailed) => {}
            response => return report(&done, &response?, connect.output),
        }
    }
    apply(connect, done, AuthChange::SetPassword { user, password }).await
}

async fn list(connect: &ConnectArgs) -> Result<(), Problem> {
    let mut rows = table(["user", "password", "roles"]);
    for (name, user) in &connect.client().await?.auth().await?.users {
        let has_password = !user.password.hash.expose().is_empty();
        let roles: Vec<&str> = user.roles.iter().map(String::as_str).collect();
        if connect.output == Format::Json {
            print_line(
                serde_json::json!({ "user": name, "has_password": has_password, "roles": roles }),
            )?;
        }
        rows.add_row([name.as_str(), if has_password { "yes" } else { "no" }, &roles.join(", ")]);
    }
    if connect.output == Format::Table { print_line(rows) } else { Ok(()) }
}
