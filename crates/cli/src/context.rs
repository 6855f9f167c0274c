//! `context`: named connection settings, as in kubectl.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use atoll_client::Failure;
use atoll_cluster::catalog::region::Region;
use clap::{Args, Subcommand};
use serde::{Deserialize, Serialize};

use super::exit::{Ended, Problem};
use super::output::{Format, print_line, table};

/// `atoll context`.
#[derive(Args)]
pub struct ContextArgs {
    #[command(subcommand)]
    command: ContextCommand,
}

#[derive(Subcommand)]
enum ContextCommand {
    /// Add or replace a context
    Add {
        /// Name of the context
        #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
        name: String,
        #[command(flatten)]
        context: Context,
    },
    /// Set the current context, used when neither --context nor --endpoints is given
    Use {
        /// Name of the context
        #[arg(required_unless_present = "none")]
        name: Option<String>,
        /// Unset the current context
        #[arg(long, conflicts_with = "name")]
        none: bool,
    },
    /// List contexts
    List {
        /// Output format
        #[arg(long, short = 'o', value_enum, default_value_t = Format::Table)]
        output: Format,
    },
    /// Delete a context
    Delete {
        /// Name of the context
        name: String,
    },
}

/// Connection settings of one cluster. Contains no secrets.
#[derive(Args, Serialize, Deserialize, Clone, Default)]
#[serde(deny_unknown_fields)]
pub(crate) struct Context {
    /// Comma-separated node addresses
    #[arg(long, required = true, value_delimiter = ',', value_name = "HOST:PORT")]
    pub(crate) endpoints: Vec<String>,
    /// Folder with ca.crt and, for a client certificate, tls.crt and tls.key
    #[arg(long, value_name = "DIR", value_parser = absolute)]
    pub(crate) tls_dir: Option<PathBuf>,
    /// User to log in as
    #[arg(long, value_name = "NAME")]
    pub(crate) user: Option<String>,
    /// File with the user's password
    #[arg(long, value_name = "FILE", requires = "user", value_parser = absolute)]
    pub(crate) password_file: Option<PathBuf>,
    /// Region that commands run in
    #[arg(long, value_name = "NAME")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) region: Option<String>,
}

/// The file `contexts.toml`.
#[derive(Serialize, Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Contexts {
    current: Option<String>,
    contexts: BTreeMap<String, Context>,
}

impl ContextArgs {
    pub(crate) fn run(self) -> Result<Ended, Problem> {
        let mut file = Contexts::read()?;
        let done = match self.command {
            ContextCommand::List { output } => return file.list(output).map(|()| Ended::Success),
            ContextCommand::Add { name, context } => {
                context.user.as_deref().map(check_user_name).transpose()?;
                region_of(context.region.as_deref())?;
                let old = file.contexts.insert(name.clone(), context);
                format!("context {name} {}", if old.is_some() { "replaced" } else { "added" })
            }
            ContextCommand::Use { name, .. } => {
                file.current.clone_from(&name);
                file.current()?;
                name.map_or("using no context".to_owned(), |name| format!("using context {name}"))
            }
            ContextCommand::Delete { name } => {
                file.get(&name)?;
                file.contexts.remove(&name);
                file.current.take_if(|current| *current == name);
                format!("context {name} deleted")
            }
        };
        let path = path().ok_or_else(|| Problem::usage("set HOME or ATOLL_CONTEXTS_FILE"))?;
        file.write(&path).map_err(Problem::file("writing", &path))?;
        print_line(done).map(|()| Ended::Success)
    }
}

impl Contexts {
    pub(crate) fn read() -> Result<Self, Problem> {
        let Some(path) = path().filter(|path| path.exists()) else { return Ok(Self::default()) };
        let what = format!("reading {}", path.display());
        let text = atoll_text::read_file(&path).map_err(|error| Problem::local(&what, &error))?;
        toml::from_str(&text).map_err(|error| Problem::local(&what, &error))
    }

    pub(crate) fn get(&self, name: &str) -> Result<Context, Problem> {
        self.contexts.get(name).cloned().ok_or_else(|| {
            Problem::usage(format!("context {name} does not exist: see atoll context list"))
        })
    }

    pub(crate) fn current_name(&self) -> Option<&str> {
        self.current.as_deref()
    }

    pub(crate) fn current(&self) -> Result<Option<Context>, Problem> {
        self.current.as_deref().map(|name| self.get(name)).transpose()
    }

    fn write(&self, path: &Path) -> io::Result<()> {
        let path = std::path::absolute(path)?;
        let folder = path.parent().unwrap_or(&path);
        std::fs::create_dir_all(folder)?;
        let mut file = tempfile::NamedTempFile::new_in(folder)?;
        file.write_all(toml::to_string(self).map_err(io::Error::other)?.as_bytes())?;
        file.persist(&path)?.sync_all()
    }

    fn list(&self, format: Format) -> Result<(), Problem> {
        let mut rows = table(["current", "name", "endpoints", "user", "tls"]);
        for (name, context) in &self.contexts {
            let is_current = self.current.as_ref() == Some(name);
            if format == Format::Json {
                let mut object = serde_json::json!(context);
                object["name"] = name.as_str().into();
                object["current"] = is_current.into();
                print_line(object)?;
            }
            let region = context.region.as_ref().map(|region| format!("\nfrom region {region}"));
            rows.add_row([
                if is_current { "*" } else { "" },
                name,
                &(context.endpoints.join("\n") + &region.unwrap_or_default()),
                context.user.as_deref().unwrap_or_default(),
                context.tls_dir.as_deref().and_then(Path::to_str).unwrap_or_default(),
            ]);
        }
        if format == Format::Table { print_line(rows) } else { Ok(()) }
    }
}

/// The name and the endpoints of the context that commands use without flags, if they use one.
#[must_use]
pub fn default_context() -> Option<(String, Vec<String>)> {
    let file = Contexts::read().ok()?;
    let is_overridden = std::env::var_os("ATOLL_ENDPOINTS").is_some();
    let current = file.current.clone().filter(|_| !is_overridden);
    let name = std::env::var("ATOLL_CONTEXT").ok().or(current)?;
    let endpoints = file.get(&name).ok()?.endpoints;
    Some((name, endpoints))
}

pub(crate) fn path() -> Option<PathBuf> {
    let variable = |name| std::env::var_os(name).filter(|v| !v.is_empty()).map(PathBuf::from);
    let folder = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")));
    variable("ATOLL_CONTEXTS_FILE").or_else(|| Some(folder?.join("atoll/contexts.toml")))
}

/// Makes a path absolute, because a context is used from any working directory.
fn absolute(path: &str) -> io::Result<PathBuf> {
    std::fs::metadata(path).and_then(|_| std::path::absolute(path))
}

/// Parses `--region`. An empty name, such as that of an empty variable, is none.
pub(crate) fn region_of(name: Option<&str>) -> Result<Option<Region>, Problem> {
    let region = name.filter(|name| !name.is_empty()).map(str::parse).transpose();
    region.map_err(|failure: Failure| Problem::usage(format!("--region: {}", failure.message)))
}

/// Rejects etcdctl's `NAME:PASSWORD` form without echoing the password.
pub(crate) fn check_user_name(name: &str) -> Result<(), Problem> {
    if name.contains(':') {
        let text = "user name must not contain a colon: use the password prompt or a file";
        return Err(Problem::usage(text));
    }
    Ok(())
}
