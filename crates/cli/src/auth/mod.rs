//! `auth`, `user` and `role`: access control.

pub(crate) mod keyspace;
pub(crate) mod role;
pub(crate) mod user;

use std::path::PathBuf;

use atoll_client::{AuthChange, AuthMode, AuthResponse, Client, NodeId, Password, ROOT, Secret};
use clap::{Args, Subcommand};
use serde_json::json;

use super::connect::ConnectArgs;
use super::exit::{Ended, Problem};
use super::output::{Format, note};
use super::password;

/// `atoll auth`.
#[derive(Args)]
pub struct AuthArgs {
    #[command(subcommand)]
    command: AuthCommand,
}

#[derive(Subcommand)]
enum AuthCommand {
    /// Enable access control; creates the user root if it is missing
    Enable {
        /// Log unauthorized requests instead of rejecting them
        #[arg(long)]
        observe: bool,
        #[command(flatten)]
        password: NewPasswordArgs,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Disable access control; users and roles are kept
    Disable(ConnectArgs),
    /// Print the mode: off, observe or on
    Status(ConnectArgs),
}

/// The source of a new password.
#[derive(Args)]
struct NewPasswordArgs {
    /// Read the new password from a file instead of prompting for it
    #[arg(long, value_name = "FILE")]
    new_password_file: Option<PathBuf>,
    /// Set no password; the user authenticates with a certificate
    #[arg(long, conflicts_with = "new_password_file")]
    no_password: bool,
}

impl AuthArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        let (client, mode, done, connect) = match self.command {
            AuthCommand::Enable { observe, password, connect } => {
                let client = connect.client().await?;
                ensure_root(&client, &password).await?;
                if !connect.has_tls() {
                    note!(
                        "warning: without TLS, passwords are sent in plain text, and with \
                         insecure_listen, access to a peer port gives all rights"
                    );
                }
                match observe {
                    true => (client, AuthMode::Observe, "users are observed", connect),
                    false => (client, AuthMode::On, "users are enabled", connect),
                }
            }
            AuthCommand::Disable(connect) => {
                (connect.client().await?, AuthMode::Off, "users are disabled", connect)
            }
            AuthCommand::Status(connect) => {
                let mode = connect.client_for_reads().await?.auth_mode().await?.name();
                connect.output.print(json!({ "mode": mode }), mode)?;
                return Ok(Ended::Success);
            }
        };
        report(done, &client.set_auth_mode(mode).await?, connect.output)
    }
}

async fn ensure_root(client: &Client, password: &NewPasswordArgs) -> Result<(), Problem> {
    if !client.auth().await?.users.contains_key(ROOT) {
        let (password, roles) = (password.hash(ROOT)?, vec![ROOT.into()]);
        // A lock may have been lost during the prompt.
        crate::guard::confirm(client).await?;
        client.change_auth(&AuthChange::AddUser { user: ROOT.into(), password, roles }).await?;
    } else if password.no_password || password.new_password_file.is_some() {
        note!("user root exists and keeps its password: atoll user password root changes it");
    }
    Ok(())
}

impl NewPasswordArgs {
    fn hash(&self, user: &str) -> Result<Password, Problem> {
        hash(self.read(user)?.as_ref())
    }

    /// Returns `None` for `--no-password`.
    fn read(&self, user: &str) -> Result<Option<Secret>, Problem> {
        let prompt = |question: &str| password::prompt(question, "--new-password-file");
        let secret = match &self.new_password_file {
            Some(path) => password::read(path)?,
            None if self.no_password => return Ok(None),
            None => {
                let first = prompt(&format!("New password for {user}: "))?;
                if first != prompt("Repeat it: ")? {
                    return Err(Problem::usage("the passwords differ"));
                }
                first
            }
        };
        Ok(Some(secret))
    }
}

fn hash(password: Option<&Secret>) -> Result<Password, Problem> {
    Ok(password.map_or_else(|| Ok(atoll_client::password::none()), atoll_client::password::hash)?)
}

async fn apply(connect: &ConnectArgs, done: String, change: AuthChange) -> Result<Ended, Problem> {
    report(&done, &connect.client().await?.change_auth(&change).await?, connect.output)
}

fn report(done: &str, response: &AuthResponse, format: Format) -> Result<Ended, Problem> {
    let AuthResponse { applied, pending, .. } = response;
    let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect::<Vec<_>>();
    let all = applied.len() + pending.len();
    let text = format!("{done} on {} of {all} nodes", applied.len());
    format.print(json!({ "applied": ids(applied), "pending": ids(pending) }), text)?;
    for node in pending {
        note!(
            "warning: node {node} did not confirm; it has the previous rights until it catches up"
        );
    }
    Ok(Ended::Success)
}
