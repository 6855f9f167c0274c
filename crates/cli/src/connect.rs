//! Connection flags shared by all client commands.

use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use atoll_client::{Client, Code, Failure, Keyspace, Options, Secret, Stream, Tls};
use atoll_text::quantity;
use atoll_transport::tls::NODE_NAME;
use clap::Args;

use super::context::{Context, Contexts, check_user_name, region_of};
use super::exit::Problem;
use super::output::Format;
use super::{guard, password};

const HEADING: &str = "Connection options";
const DEFAULT_ENDPOINT: &str = "127.0.0.1:7400";
/// Default request timeout.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Time to search for a reachable node when `--timeout` is not set.
const DISCOVERY_TIMEOUT: Duration = Duration::from_millis(1200);
/// Timeout of one connection attempt, chosen so that the search fails within two seconds.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1600);
/// Keys and streams work without the catalog, so a command waits for the newest one only briefly.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(1);

/// What a command does with a keyspace.
#[derive(Clone, Copy)]
pub(crate) enum Intent {
    Read,
    Change,
}

/// Endpoints, credentials and timeout.
#[derive(Args, Clone, Debug)]
pub(crate) struct EndpointArgs {
    /// Comma-separated node addresses [default: the current context, or 127.0.0.1:7400]
    #[arg(long, env = "ATOLL_ENDPOINTS", value_delimiter = ',', value_name = "HOST:PORT")]
    #[arg(help_heading = HEADING)]
    endpoints: Vec<String>,
    /// Use the connection settings of this context
    #[arg(long = "context", env = "ATOLL_CONTEXT", value_name = "NAME", help_heading = HEADING)]
    context_name: Option<String>,
    /// Folder with ca.crt and, for a client certificate, tls.crt and tls.key
    #[arg(long, env = "ATOLL_TLS_DIR", value_name = "DIR", help_heading = HEADING)]
    tls_dir: Option<PathBuf>,
    /// User to log in as
    #[arg(long, env = "ATOLL_USER", value_name = "NAME", help_heading = HEADING)]
    user: Option<String>,
    /// Read the user's password from a file instead of prompting for it
    #[arg(long, env = "ATOLL_PASSWORD_FILE", value_name = "FILE", help_heading = HEADING)]
    password_file: Option<PathBuf>,
    /// Region that this command runs in; reads prefer its replicas [default: that of the fastest
    /// endpoint]
    #[arg(long, env = "ATOLL_REGION", value_name = "NAME", help_heading = HEADING)]
    region: Option<String>,
    /// Authenticate as a node, with full access; needs a node's --tls-dir or, without TLS, access
    /// to the peer ports
    #[arg(long, hide_short_help = true, help_heading = HEADING)]
    as_node: bool,
    /// Request timeout, including retries [default: 10s, or 2s if no node is reachable]
    #[arg(long, value_name = "TIME", help_heading = HEADING, value_parser = quantity::time)]
    timeout: Option<Duration>,
}

/// Connection flags and output format.
#[derive(Args, Clone, Debug)]
pub(crate) struct ConnectArgs {
    #[command(flatten)]
    endpoints: EndpointArgs,
    /// Output format
    #[arg(long, short = 'o', value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,
}

impl ConnectArgs {
    /// Connects, and confirms the locks in `ATOLL_GUARD`.
    pub(crate) async fn client(&self) -> Result<Client, Problem> {
        self.client_with(Options::default()).await
    }

    /// Connects for a command that changes nothing, and so needs no lock.
    pub(crate) async fn client_for_reads(&self) -> Result<Client, Problem> {
        self.endpoints.connect(Options::default()).await
    }

    /// Connects, and returns a keyspace whose changes are guarded by the locks in `ATOLL_GUARD`.
    pub(crate) async fn keyspace(&self, name: &str, intent: Intent) -> Result<Keyspace, Problem> {
        let keyspace = self.client_for_reads().await?.keyspace(name);
        match intent {
            Intent::Read => guard::inherit(keyspace).await,
            Intent::Change => guard::for_changes(keyspace).await,
        }
    }

    pub(crate) async fn client_with(&self, options: Options) -> Result<Client, Problem> {
        self.endpoints.client_with(options).await
    }

    /// Environment variables that connect a child process to the same cluster.
    pub(crate) fn variables(&self) -> impl Iterator<Item = (&'static str, String)> {
        let Context { endpoints, tls_dir, user, password_file, region } =
            self.endpoints.resolve().unwrap_or_default();
        let text = |path: PathBuf| path.display().to_string();
        let variables = [
            ("ATOLL_ENDPOINTS", Some(endpoints.join(","))),
            ("ATOLL_CONTEXT", self.endpoints.context_name.clone()),
            ("ATOLL_TLS_DIR", tls_dir.map(text)),
            ("ATOLL_USER", user),
            ("ATOLL_REGION", region),
            ("ATOLL_PASSWORD_FILE", password_file.map(text)),
        ];
        variables.into_iter().filter_map(|(name, value)| Some((name, value?)))
    }

    /// Returns the password of the login if that is for `user`.
    pub(crate) fn password_as(&self, user: &str) -> Result<Option<Secret>, Problem> {
        let context = self.endpoints.resolve()?;
        let is_own = !self.endpoints.as_node && context.user.as_deref() == Some(user);
        is_own.then(|| password_of(user, context.password_file)).transpose()
    }

    pub(crate) fn has_tls(&self) -> bool {
        self.endpoints.resolve().is_ok_and(|context| context.tls_dir.is_some())
    }
}

impl EndpointArgs {
    fn context_in_use(&self) -> Result<Option<String>, Problem> {
        match &self.context_name {
            None if self.endpoints.is_empty() => {
                Ok(Contexts::read()?.current_name().map(str::to_owned))
            }
            name => Ok(name.clone()),
        }
    }

    /// Combines flags and context. A context's credentials never go to other endpoints.
    fn resolve(&self) -> Result<Context, Problem> {
        let at = |endpoints| Context { endpoints, ..Context::default() };
        let context = match self.context_in_use()? {
            Some(name) => Contexts::read()?.get(&name)?,
            None if self.endpoints.is_empty() => at(vec![DEFAULT_ENDPOINT.into()]),
            None => at(self.endpoints.clone()),
        };
        if let Some(other) = self.endpoints.iter().find(|given| !context.endpoints.contains(given))
        {
            let text = format!("{other} (--endpoints or ATOLL_ENDPOINTS) is not in the context");
            return Err(Problem::usage(text));
        }
        let is_its_user = self.user.is_none() || self.user == context.user;
        Ok(Context {
            endpoints: if self.endpoints.is_empty() {
                context.endpoints
            } else {
                self.endpoints.clone()
            },
            tls_dir: self.tls_dir.clone().or(context.tls_dir),
            user: self.user.clone().or(context.user),
            region: self.region.clone().or(context.region),
            password_file: self
                .password_file
                .clone()
                .or(context.password_file.filter(|_| is_its_user)),
        })
    }

    /// Connects, and confirms the locks in `ATOLL_GUARD`.
    pub(crate) async fn client_with(&self, options: Options) -> Result<Client, Problem> {
        let client = self.connect(options).await?;
        guard::confirm(&client).await?;
        Ok(client)
    }

    async fn connect(&self, options: Options) -> Result<Client, Problem> {
        let Context { endpoints, tls_dir, user, password_file, region } = self.resolve()?;
        if let Some(name) = self.context_in_use()? {
            guard::CONTEXT.get_or_init(|| name);
        }
        let advice = match (self.endpoints.is_empty(), &tls_dir) {
            (true, _) if endpoints == [DEFAULT_ENDPOINT] => {
                "; set --endpoints or ATOLL_ENDPOINTS, or start a local cluster with `atoll dev`"
            }
            (false, None) if self.context_name.is_none() => {
                "; check the addresses, and that the nodes or `atoll dev` are running; a cluster \
                 with TLS needs --tls-dir, because the current context is not used with \
                 --endpoints or ATOLL_ENDPOINTS"
            }
            _ => "; check the addresses, and that the nodes are running",
        };
        let tls = tls_dir.map(|dir| match self.as_node {
            true => {
                let name = std::env::var("ATOLL_TLS_NODE_NAME");
                Tls::load_node(&dir, &dir, name.as_deref().unwrap_or(NODE_NAME))
            }
            false => Tls::load(&dir),
        });
        let tls = tls.transpose().map_err(|error| Problem::usage(format!("--tls-dir: {error}")))?;
        let region = region_of(region.as_deref())?;
        let mut builder = Client::builder().addresses(endpoints).tls(tls).region(region);
        if self.as_node {
            builder = builder.as_node();
        } else if let Some(user) = user {
            check_user_name(&user)?;
            builder = builder.login(&user, password_of(&user, password_file)?);
        }
        let options = match self.timeout {
            Some(timeout) => Options { timeout, ..options },
            None => {
                builder = builder.silence_max(DISCOVERY_TIMEOUT);
                Options { timeout: TIMEOUT, connect_timeout: CONNECT_TIMEOUT, ..options }
            }
        };
        builder.options(options).connect().await.map_err(|failure| explain(failure, advice))
    }
}

/// A handle that never reaches another keyspace which takes the name, for a command that makes many
/// calls. It goes on after a rename, and fails once its keyspace is dropped or replaced.
pub(crate) async fn stay_in(keyspace: &Keyspace) -> Result<Keyspace, Failure> {
    // The client may have got its catalog from a node that lags behind a replacement.
    let _ = tokio::time::timeout(CATALOG_TIMEOUT, keyspace.client().newest_catalog()).await;
    Ok(keyspace.bound_to(keyspace.id().await?))
}

/// As [`stay_in`], for a stream.
pub(crate) async fn stay_with(stream: &Stream) -> Result<Stream, Failure> {
    Ok(stay_in(stream.keyspace()).await?.stream(stream.name().clone()))
}

/// Reads the password once, even if a command connects several times.
fn password_of(user: &str, file: Option<PathBuf>) -> Result<Secret, Problem> {
    static PASSWORD: OnceLock<Secret> = OnceLock::new();
    let read = match (PASSWORD.get(), file) {
        (Some(known), _) => known.clone(),
        (None, Some(file)) => password::read(&file)?,
        (None, None) => password::prompt(&format!("Password for {user}: "), "--password-file")?,
    };
    Ok(PASSWORD.get_or_init(|| read).clone())
}

/// Adds a hint to a connection error.
fn explain(failure: Failure, advice: &str) -> Problem {
    match failure.code {
        Code::NotFound => Problem::usage(format!("--region: {}", failure.message)),
        Code::InvalidArgument => Problem::usage(format!("--endpoints: {}", failure.message)),
        Code::Unreachable | Code::DeadlineExceeded => Problem::Failure(failure).with(advice),
        _ => Problem::Failure(failure),
    }
}

/// The connection and a keyspace.
#[derive(Args, Clone, Debug)]
pub(crate) struct DataArgs {
    #[command(flatten)]
    pub(crate) connect: ConnectArgs,
    /// Keyspace to use
    #[arg(long, short = 'k', env = "ATOLL_KEYSPACE", default_value = "default")]
    pub(crate) keyspace: String,
}

impl DataArgs {
    pub(crate) async fn keyspace(&self) -> Result<Keyspace, Problem> {
        self.keyspace_to(Intent::Change).await
    }

    pub(crate) async fn keyspace_to(&self, intent: Intent) -> Result<Keyspace, Problem> {
        self.connect.keyspace(&self.keyspace, intent).await
    }

    pub(crate) fn format(&self) -> Format {
        self.connect.output
    }

    /// Environment variables that select the same cluster and keyspace in a child process.
    pub(crate) fn variables(&self) -> impl Iterator<Item = (&'static str, String)> {
        let keyspace = ("ATOLL_KEYSPACE", self.keyspace.clone());
        self.connect.variables().chain([keyspace])
    }
}
