//! `role`: roles and their permissions.

use std::ffi::OsString;

use atoll_client::{Action, AuthChange, Bytes, KeyEnd, Permission, ROOT};
use atoll_cluster::auth::OPEN_SUBJECTS;
use atoll_cluster::subjects::Pattern;
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::{apply, report};
use crate::connect::{ConnectArgs, DataArgs};
use crate::data::RangeArgs;
use crate::exit::{Ended, Problem};
use crate::output::{Format, note, print_line, table};
use crate::text::{Encoding, TextArgs};

/// `atoll role`.
#[derive(Args)]
pub struct RoleArgs {
    #[command(subcommand)]
    command: RoleCommand,
}

#[derive(Subcommand)]
enum RoleCommand {
    /// Add a role without permissions
    Add(RoleName),
    /// Grant a permission to a role; adds the role if it is missing
    Grant {
        /// Name of the role
        role: String,
        /// read, write or readwrite; for subjects, read is subscribing and write is publishing
        #[arg(value_parser = parse_action)]
        action: Action,
        #[command(flatten)]
        scope: ScopeArgs,
    },
    /// Revoke a permission; specify the same keys as in the grant
    Revoke {
        /// Name of the role
        role: String,
        #[command(flatten)]
        scope: ScopeArgs,
    },
    /// List roles and their permissions
    List {
        #[command(flatten)]
        text: TextArgs,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Delete a role and revoke it from its users
    Delete(RoleName),
}

#[derive(Args)]
struct RoleName {
    /// Name of the role
    role: String,
    #[command(flatten)]
    connect: ConnectArgs,
}

/// The keys or subjects of a permission.
#[derive(Args)]
struct ScopeArgs {
    /// Key, lock name or stream name
    #[arg(conflicts_with_all = ["all", "prefix", "from", "to"])]
    key: Option<OsString>,
    /// All keys of the keyspace
    #[arg(long, conflicts_with_all = ["prefix", "from", "to"])]
    all: bool,
    /// Subjects instead of keys
    #[arg(long, value_name = "PATTERN", conflicts_with_all = ["key", "all", "prefix", "from", "to"])]
    subjects: Option<String>,
    #[command(flatten)]
    range: RangeArgs,
    #[command(flatten)]
    text: TextArgs,
    #[command(flatten)]
    data: DataArgs,
}

impl RoleArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        match self.command {
            RoleCommand::Add(RoleName { role, connect }) => {
                apply(&connect, format!("role {role} added"), AuthChange::AddRole { role }).await
            }
            RoleCommand::Delete(RoleName { role, connect }) => {
                let done = format!("role {role} deleted");
                apply(&connect, done, AuthChange::DeleteRole { role }).await
            }
            RoleCommand::Grant { role, action, scope } => {
                if let Some(flag) = scope.range.empty_bound() {
                    return Err(Problem::usage(format!(
                        "{flag} is empty; nothing was granted: omit it, or use --all for every key"
                    )));
                }
                let (permission, connect) = (scope.permission(action)?, scope.data.connect);
                let client = connect.client().await?;
                let before = client.auth().await?;
                if !before.roles.contains_key(&role) {
                    client.change_auth(&AuthChange::AddRole { role: role.clone() }).await?;
                }
                let done = format!("permission granted to {role}");
                let grant = AuthChange::Grant { role, permission: permission.clone() };
                let response = client.change_auth(&grant).await?;
                let keyspace = &permission.keyspace;
                if permission.subjects().is_none() && client.catalog().keyspace(keyspace).is_none()
                {
                    note!(
                        "warning: keyspace {keyspace} does not exist; the permission applies once it does"
                    );
                }
                report(&done, &response, connect.output)
            }
            RoleCommand::Revoke { role, scope } => {
                let done = format!("permission revoked from {role}");
                let revoke = AuthChange::revoke(role, scope.permission(Action::Read)?);
                apply(&scope.data.connect, done, revoke).await
            }
            RoleCommand::List { text, connect } => {
                list(&connect, text.encoding()).await.map(|()| Ended::Success)
            }
        }
    }
}

impl ScopeArgs {
    fn permission(&self, action: Action) -> Result<Permission, Problem> {
        if let Some(pattern) = &self.subjects {
            let keyspace = &self.data.keyspace;
            if keyspace != "default" && std::env::var("ATOLL_KEYSPACE").as_ref() != Ok(keyspace) {
                return Err(Problem::usage("subjects belong to no keyspace: omit --keyspace"));
            }
            Pattern::new(pattern).map_err(|error| Problem::usage(error.to_string()))?;
            return Ok(Permission::for_subjects(pattern, action));
        }
        let (start, end) = self.keys()?;
        Ok(Permission { keyspace: self.data.keyspace.clone(), start, end, action })
    }

    fn keys(&self) -> Result<(Bytes, KeyEnd), Problem> {
        if let Some(key) = &self.key {
            return Ok((self.text.encoding().decode(key)?, KeyEnd::Single));
        }
        let keys = self.range.keys(self.text)?;
        // An unset variable in a script must not grant everything.
        if !self.all && keys.start().is_empty() && keys.end().is_none() {
            return Err(Problem::usage(
                "give a key, --all, or --prefix, --from, --to with a value",
            ));
        }
        Ok((keys.start().clone(), keys.end().cloned().map_or(KeyEnd::ToEnd, KeyEnd::Until)))
    }
}

fn parse_action(text: &str) -> Result<Action, &'static str> {
    let found = Action::ALL.into_iter().find(|action| action.name() == text);
    found.ok_or("expected read, write or readwrite")
}

async fn list(connect: &ConnectArgs, encoding: Encoding) -> Result<(), Problem> {
    let mut rows = table(["role", "action", "keyspace", "keys"]);
    let auth = connect.client_for_reads().await?.auth().await?;
    if auth.users.values().any(|it| it.roles.contains(OPEN_SUBJECTS)) {
        rows.add_row([OPEN_SUBJECTS, "readwrite", "", "subjects that no role and no stream names"]);
    }
    for (name, role) in &auth.roles {
        if connect.output == Format::Json {
            let all: Vec<_> = role.permissions.iter().map(|one| to_json(one, encoding)).collect();
            print_line(json!({ "role": name, "permissions": all }))?;
        }
        if name == ROOT || role.permissions.is_empty() {
            rows.add_row([name.as_str(), if name == ROOT { "all" } else { "none" }, "", ""]);
        }
        for permission @ Permission { keyspace, start, end, action } in &role.permissions {
            if let Some(pattern) = permission.subjects() {
                let pattern = Encoding::Plain.show(pattern.as_bytes());
                rows.add_row([name.as_str(), action.name(), "", &format!("--subjects {pattern}")]);
                continue;
            }
            let first = encoding.show(start);
            let keys = match end {
                KeyEnd::Single => first,
                KeyEnd::ToEnd if start.is_empty() => "--all".to_owned(),
                KeyEnd::ToEnd => format!("--from {first}"),
                _ if *end == KeyEnd::of_prefix(start) => format!("--prefix {first}"),
                KeyEnd::Until(end) => format!("--from {first} --to {}", encoding.show(end)),
            };
            rows.add_row([name.as_str(), action.name(), keyspace, &keys]);
        }
    }
    if connect.output == Format::Table { print_line(rows) } else { Ok(()) }
}

fn to_json(permission: &Permission, encoding: Encoding) -> Value {
    let Permission { keyspace, start, end, action } = permission;
    if let Some(pattern) = permission.subjects() {
        return json!({ "action": action.name(), "subjects": pattern });
    }
    let mut object = json!({ "action": action.name(), "keyspace": keyspace });
    encoding.put_json(&mut object, if *end == KeyEnd::Single { "key" } else { "from" }, start);
    if let KeyEnd::Until(end) = end {
        encoding.put_json(&mut object, "to", end);
    }
    object
}
