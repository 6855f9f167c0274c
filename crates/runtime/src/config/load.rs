//! Loads settings from flags, the environment and the configuration file.

use std::collections::BTreeMap;
use std::fmt;
use std::io::ErrorKind;
use std::net::SocketAddrV4;
use std::path::{Path, PathBuf};

use atoll_transport::Tls;
use clap::{Arg, ArgAction, ArgMatches, Command};

use super::bootstrap::DEFAULT_PORTS;
use super::table::{Kind, NodeConfig, SETTINGS, SettingText};
use super::{Bootstrap, Member};

/// Variables that are no settings: those of clients, and those that `atoll` sets for its commands.
const OTHER_VARIABLES: &str = "config endpoints keyspace user password_file context contexts_file \
    client_name guard guard_ids lock lock_token lock_session stream offset partition subject key \
    failures schedule due dev_console bin default_data";

/// The variable in which the container image names the data folder of a node that has no other.
const DEFAULT_DATA: &str = "ATOLL_DEFAULT_DATA";

/// Where a value came from.
#[derive(Clone, PartialEq, Eq, Debug)]
#[expect(missing_docs, reason = "the names describe the variants")]
pub enum Source {
    Flag,
    Variable,
    File(PathBuf),
    Default,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Flag => write!(f, "the command line"),
            Self::Variable => write!(f, "the environment"),
            Self::File(path) => write!(f, "{}", path.display()),
            Self::Default => write!(f, "the default"),
        }
    }
}

/// Why a node can't start with these settings.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum ConfigError {
    #[error("setting {name} refused: {value:?} from {from}: {why} (allowed: {allowed})")]
    Refused { name: &'static str, value: String, from: Source, why: String, allowed: &'static str },
    #[error(
        "setting {name} is missing: give --{flag}, {variable} or {name} in the file (allowed: \
        {allowed})"
    )]
    Missing { name: &'static str, flag: String, variable: String, allowed: &'static str },
    #[error("file {path} refused: {why}")]
    File { path: PathBuf, why: String },
    #[error("settings refused: {0}")]
    Conflict(String),
}

fn flag(name: &str) -> String {
    name.replace('_', "-")
}

fn variable(name: &str) -> String {
    format!("ATOLL_{}", name.to_uppercase())
}

/// Adds the settings' flags to a command.
pub fn matches_of(command: Command) -> Command {
    let mut command = command.arg(
        Arg::new("config")
            .long("config")
            .value_name("FILE")
            .help("Path to the configuration file [default: atoll.toml, if it exists]"),
    );
    for setting in SETTINGS {
        let default = match setting.default {
            Some("") | None => String::new(),
            Some(default) => format!(" [default: {default}]"),
        };
        let arg = Arg::new(setting.name)
            .long(flag(setting.name))
            .help(format!("{} [{}]{default}", setting.about, setting.allowed));
        command = command.arg(match setting.kind {
            Kind::Value => arg.value_name("VALUE"),
            Kind::Switch => arg
                .num_args(0..=1)
                .value_name("BOOL")
                .require_equals(true)
                .default_missing_value("true")
                .action(ArgAction::Set),
        });
    }
    command
}

/// Merges flags, `environment` and the file, in this order of precedence.
///
/// # Errors
/// The first invalid value, a missing required setting, or conflicting settings.
pub fn load(
    flags: &ArgMatches,
    environment: impl Fn(&str) -> Option<String>,
) -> Result<NodeConfig, ConfigError> {
    let path = file_path(flags, &environment);
    let file = path.as_deref().map(read_file).transpose()?.unwrap_or_default();
    let config = gather(flags, &environment, &file, &path.unwrap_or_default())?;
    let default = environment(DEFAULT_DATA).filter(|it| !it.is_empty()).map(PathBuf::from);
    // A node that joins gets its data from the others.
    if let Some(default) = default.filter(|_| !has_node(&config.data) && !config.is_joining())
        && let Some(used) =
            [default.with_file_name("trial"), default].into_iter().find(|it| has_node(it))
    {
        let (used, new) = (used.display(), config.data.display());
        return Err(ConfigError::Conflict(format!(
            "{used} has the data of a node, and this one would start empty in {new}: set data to \
             {used}, or use another volume. To start empty anyway, set data, and make {DEFAULT_DATA} empty"
        )));
    }
    Ok(config)
}

fn has_node(folder: &Path) -> bool {
    folder.join("IDENTITY").exists()
}

/// The settings of a single node in `folder` that serves other machines without TLS. `None` if the
/// user has given a file, a setting that only a real node needs, or a real node's data: a mistake in
/// its settings must not replace that node with an empty one that is open to everybody.
pub fn load_trial(
    flags: &ArgMatches,
    environment: impl Fn(&str) -> Option<String>,
    folder: &Path,
) -> Option<Result<NodeConfig, ConfigError>> {
    let is_given = |name| flags.contains_id(name) || environment(&variable(name)).is_some();
    let is_real = ["node_id", "data", "bootstrap", "join", "tls_dir"].into_iter().any(is_given);
    // The image's folder stays empty until a real node has run. One that has lost files counts too.
    let is_used = |data: String| match Path::new(&data).read_dir() {
        Ok(mut entries) => entries.next().is_some(),
        Err(error) => error.kind() != ErrorKind::NotFound,
    };
    let has_data = environment(DEFAULT_DATA).is_some_and(is_used);
    if is_real || has_data || file_path(flags, &environment).is_some() {
        return None;
    }
    let folder = folder.display().to_string();
    let settings = [
        ("node_id", "1"),
        ("data", &folder),
        ("listen", "0.0.0.0:7400"),
        ("http_listen", "0.0.0.0:7402"),
        ("insecure_listen", "true"),
    ];
    let settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned()));
    Some(gather(flags, environment, &settings.into(), Path::new("--or-trial")))
}

/// Checks the names of the environment's variables. A misspelled setting would silently have its
/// default, with which a node may found a cluster of its own, or serve without TLS.
///
/// # Errors
/// The first name that begins with `ATOLL_` and means nothing.
pub fn check_variables(names: impl IntoIterator<Item = String>) -> Result<(), ConfigError> {
    let settings = SETTINGS.iter().map(|it| it.name).map(variable);
    let others = OTHER_VARIABLES.split_whitespace().map(variable);
    let known = Vec::from_iter(settings.chain(others));
    let is_unknown = |name: &String| {
        // A node that a test starts inherits the variables of the test.
        name.to_ascii_uppercase().starts_with("ATOLL_")
            && !name.starts_with("ATOLL_TEST_")
            && !known.contains(name)
            && !is_service_link(name)
    };
    let Some(name) = names.into_iter().find(is_unknown) else { return Ok(()) };
    let nearest =
        known.iter().min_by_key(|it| strsim::damerau_levenshtein(it, &name.to_uppercase()));
    Err(ConfigError::Conflict(format!(
        "the variable {} is no setting; the nearest one is {}",
        name.escape_debug(),
        nearest.expect("there are settings")
    )))
}

/// Whether Kubernetes or Docker sets this variable for a service whose name begins with `atoll`.
fn is_service_link(name: &str) -> bool {
    let words = Vec::from_iter(name.split('_'));
    words.last() == Some(&"PORT")
        || words.windows(2).any(|pair| match pair {
            ["SERVICE", "HOST" | "PORT"] => true,
            ["PORT", number] => number.parse::<u16>().is_ok(),
            _ => false,
        })
}

fn file_path(flags: &ArgMatches, environment: impl Fn(&str) -> Option<String>) -> Option<PathBuf> {
    let named = flags.get_one::<String>("config").cloned().or_else(|| environment("ATOLL_CONFIG"));
    named.map(PathBuf::from).or_else(|| Some(PathBuf::from("atoll.toml")).filter(|it| it.exists()))
}

fn gather(
    flags: &ArgMatches,
    environment: impl Fn(&str) -> Option<String>,
    file: &BTreeMap<String, String>,
    path: &Path,
) -> Result<NodeConfig, ConfigError> {
    let mut config = NodeConfig::default();
    let given = |name: &str| {
        let flag = || flags.get_one::<String>(name).map(|v| (v.clone(), Source::Flag));
        // A file of variables from Windows leaves a carriage return.
        let trimmed = |value: String| (value.trim_end_matches('\r').to_owned(), Source::Variable);
        // An empty variable is often one that a script has failed to set. It must not turn off
        // what the file turns on, such as TLS.
        let overrides = |(value, _): &(String, _)| !value.is_empty() || !file.contains_key(name);
        let variable = || environment(&variable(name)).map(trimmed).filter(overrides);
        let file = || file.get(name).map(|v| (v.clone(), Source::File(path.to_owned())));
        let image = || environment(DEFAULT_DATA).filter(|_| name == "data");
        flag().or_else(variable).or_else(file).or_else(|| Some((image()?, Source::Default)))
    };
    for setting in SETTINGS {
        let name = setting.name;
        let value = given(name).or_else(|| Some((setting.default?.to_owned(), Source::Default)));
        let allowed = setting.allowed;
        let Some((value, from)) = value else {
            let (flag, variable) = (flag(name), variable(name));
            return Err(ConfigError::Missing { name, flag, variable, allowed });
        };
        refuse_secret(&format!("{name} from {from}"), &value)?;
        config.texts.push(SettingText { name, value: value.clone(), source: from.to_string() });
        (setting.set)(&mut config, &value).map_err(|why| ConfigError::Refused {
            name,
            value,
            from,
            why,
            allowed,
        })?;
    }
    listen_on_default_ports(&mut config);
    check_combination(config)
}

/// A node whose entry in `bootstrap` has no ports listens on all addresses, unless it is told where.
fn listen_on_default_ports(config: &mut NodeConfig) {
    let own = config.bootstrap.member(config.node_id);
    let Some(own) = own.filter(|it| it.has_default_ports && !is_loopback(&it.client)) else {
        return;
    };
    // A name may stand for addresses of either version.
    let host = if own.client.parse::<SocketAddrV4>().is_ok() { "0.0.0.0" } else { "[::]" };
    let listens = [
        ("listen", &mut config.listen),
        ("peer_listen", &mut config.peer_listen),
        ("http_listen", &mut config.http_listen),
    ];
    for ((name, address), port) in listens.into_iter().zip(DEFAULT_PORTS) {
        let text = config.texts.iter_mut().find(|it| it.name == name);
        if let Some(text) = text.filter(|it| it.source == Source::Default.to_string()) {
            *address = format!("{host}:{port}");
            text.value.clone_from(address);
        }
    }
}

/// Settings are repeated in errors, in the log and in bundles.
fn refuse_secret(what: &str, value: &str) -> Result<(), ConfigError> {
    let mut checked = value.split(',').map(atoll_base::secret::check);
    let refusal = checked.find_map(Result::err);
    refusal.map_or(Ok(()), |it| Err(ConfigError::Conflict(format!("{what}: {}", it.message))))
}

/// Loads settings from flags and defaults only, ignoring the environment and files.
///
/// # Errors
/// As [`load`].
pub fn load_flags(flags: &ArgMatches) -> Result<NodeConfig, ConfigError> {
    gather(flags, |_| None, &BTreeMap::new(), Path::new(""))
}

fn read_file(path: &Path) -> Result<BTreeMap<String, String>, ConfigError> {
    refuse_secret("the name of the file", &path.to_string_lossy())?;
    let refuse = |why: String| ConfigError::File { path: path.to_owned(), why };
    let text = atoll_text::read_file(path).map_err(|e| refuse(e.to_string()))?;
    let table: toml::Table = text.parse().map_err(|e: toml::de::Error| refuse(e.to_string()))?;
    let mut values = BTreeMap::new();
    for (written, value) in table {
        let name = written.to_ascii_lowercase().replace('-', "_");
        if !SETTINGS.iter().any(|setting| setting.name == name) {
            let hint = if value.is_table() { "; the file has no sections" } else { "" };
            return Err(refuse(format!("there is no setting {written:?}{hint}")));
        }
        let is_list = SETTINGS.iter().any(|s| s.name == name && s.allowed.contains("by commas"));
        let text = match value {
            toml::Value::Array(items) if is_list => {
                items.into_iter().map(text_of).collect::<Result<Vec<_>, _>>().map(|it| it.join(","))
            }
            value => text_of(value),
        };
        let text = text.map_err(|kind| {
            refuse(format!("{name} takes no {kind}: use a string, number or boolean"))
        })?;
        if values.insert(name.clone(), text).is_some() {
            return Err(refuse(format!("{name} is given twice")));
        }
    }
    Ok(values)
}

/// Fails with the name of the value's type.
fn text_of(value: toml::Value) -> Result<String, &'static str> {
    match value {
        toml::Value::String(text) => Ok(text),
        toml::Value::Integer(n) => Ok(n.to_string()),
        toml::Value::Boolean(b) => Ok(b.to_string()),
        other => Err(other.type_str()),
    }
}

/// Checks constraints between settings and fills in derived values.
fn check_combination(mut config: NodeConfig) -> Result<NodeConfig, ConfigError> {
    if config.heartbeat_interval * 3 > config.election_timeout {
        return Err(ConfigError::Conflict(format!(
            "heartbeat_interval {:?} is more than a third of election_timeout {:?}",
            config.heartbeat_interval, config.election_timeout
        )));
    }
    if config.bootstrap.members.is_empty() {
        config.bootstrap = Bootstrap {
            members: vec![Member {
                node: config.node_id,
                client: config.listen.clone(),
                peer: config.peer_listen.clone(),
                http: config.http_listen.clone(),
                has_default_ports: false,
            }],
        };
    }
    if config.is_joining() && config.bootstrap.members.iter().any(|m| m.node != config.node_id) {
        return Err(ConfigError::Conflict(format!(
            "join and bootstrap {} conflict: with join, bootstrap may list only node {}",
            config.bootstrap, config.node_id
        )));
    }
    if config.bootstrap.member(config.node_id).is_none() {
        return Err(ConfigError::Conflict(format!(
            "node_id {} is not in bootstrap {}; it must list all initial members",
            config.node_id, config.bootstrap
        )));
    }
    let members = &config.bootstrap.members;
    if let Some(member) = members.iter().find(|it| members.len() > 1 && it.peer.ends_with(":0")) {
        return Err(ConfigError::Conflict(format!(
            "bootstrap gives node {} the peer port 0, at which the others can't reach it; use port 0 \
             only for a single node, or for one that joins",
            member.node
        )));
    }
    if !config.nats_monitor_listen.is_empty() && config.nats_listen.is_empty() {
        let text = "nats_monitor_listen is given without nats_listen";
        return Err(ConfigError::Conflict(text.to_owned()));
    }
    config.tls = certificates(&config).map_err(ConfigError::Conflict)?;
    let listens = [
        ("listen", &config.listen),
        ("peer_listen", &config.peer_listen),
        ("http_listen", &config.http_listen),
        ("nats_listen", &config.nats_listen),
        ("nats_monitor_listen", &config.nats_monitor_listen),
    ];
    for (name, address) in listens.into_iter().filter(|(_, address)| !address.is_empty()) {
        if !config.insecure_listen && config.tls.is_none() && !is_loopback(address) {
            return Err(ConfigError::Conflict(format!(
                "{name} {address} is reachable from other machines without encryption; give \
                --tls-dir with certificates (atoll certs create makes them), --insecure-listen if \
                the network is trusted, or listen on 127.0.0.1"
            )));
        }
    }
    Ok(config)
}

fn certificates(config: &NodeConfig) -> Result<Option<Tls>, String> {
    let folders = [&config.tls_dir, &config.peer_tls_dir];
    let (clients, peers) = match folders.map(|dir| (!dir.is_empty()).then_some(dir)) {
        [None, None] => return Ok(None),
        [None, Some(_)] => return Err("peer_tls_dir is given without tls_dir".to_owned()),
        [Some(clients), peers] => (clients, peers.unwrap_or(clients)),
    };
    let tls = Tls::load_node(clients, peers, &config.tls_node_name).map_err(|e| e.to_string())?;
    Ok(Some(if config.insecure_listen { tls.or_plain() } else { tls }))
}

/// Whether only this machine can reach the address.
pub fn is_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']');
    host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
}
