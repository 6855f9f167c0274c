//! `atoll serve`: runs one node until it receives a signal.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use atoll_client::link::is_unspecified;
use atoll_runtime::config::{self, LogFormat, NodeConfig};
use atoll_runtime::driver::NetworkThreads;
use atoll_runtime::restart::{self, restart};
use atoll_runtime::spawn::{Scope, spawn};
use atoll_text::finding::Level;
use atoll_transport::Tls;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::oneshot;

use crate::instance::{Instance, Listeners};
use crate::systemd::Notifier;
use crate::{init, memory, open_files};

/// The flag of the container image's default command.
const OR_TRIAL: &str = "or-trial";

/// The flags of `atoll serve`: one per setting, and `--or-trial`.
#[derive(Clone, Debug)]
pub struct ServeArgs {
    flags: ArgMatches,
}

impl Args for ServeArgs {
    fn augment_args(command: Command) -> Command {
        let help = "Without a configuration file, a real node's data, node_id, bootstrap, join and \
                    tls_dir, run one node for trials in this folder. It serves all who reach it, \
                    without TLS";
        let flag = Arg::new(OR_TRIAL).long(OR_TRIAL).value_name("DIR").help(help);
        config::matches_of(command).arg(flag.value_parser(clap::value_parser!(PathBuf)))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for ServeArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self { flags: matches.clone() })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.flags = matches.clone();
        Ok(())
    }
}

/// Runs a node until Ctrl-C or SIGTERM.
///
/// # Errors
/// If the settings are invalid or the node cannot start.
pub fn run(args: &ServeArgs) -> anyhow::Result<ExitCode> {
    config::check_variables(
        std::env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned()),
    )?;
    let environment = |name: &str| std::env::var(name).ok();
    let trial_folder = args.flags.get_one::<PathBuf>(OR_TRIAL);
    let trial = trial_folder.and_then(|it| config::load_trial(&args.flags, environment, it));
    let is_trial = trial.is_some();
    let mut config = trial.unwrap_or_else(|| config::load(&args.flags, environment))?;
    if config.job_programs && std::process::id() == 1 {
        return init::run_node_as_child().context("the node can't start as a child of process 1");
    }
    start_logging(&config)?;
    fit_into_memory(&mut config)?;
    if is_trial {
        tracing::warn!(
            "this node has no settings, so it is for trials only: it has one copy of its data, and \
             no TLS. In a container, publish its ports: 7400 for clients, 7402 for the console"
        );
    } else {
        warn_of_unspecified_host(&config);
        if trial_folder.is_some() && config::is_loopback(&config.listen) {
            tracing::warn!(
                "this node has settings or data, so it is no trial, and it listens only on {}: in a \
                 container, set listen to reach it through a published port",
                config.listen
            );
        }
    }
    restart::allow();
    open_files::fit(&mut config, open_files::raise_limit(), 1);
    let starting = exit_at_stop_signal()?;
    NetworkThreads::run(config.network_threads(), async {
        // Before the start, which may take long: without a handler the signal ends the process.
        spawn(
            Scope::Shared("the handler of SIGHUP"),
            reload_on(signal(SignalKind::hangup())?, config.tls.clone()),
        );
        let (node, mut signals) = start(config, starting).await?;
        let systemd = Notifier::from_environment();
        let fatal_error = tokio::select! {
            signal = signals.first() => {
                restart::forbid();
                tracing::info!(signal, "stopping");
                None
            }
            why = node.wait_fatal_error() => Some(why),
            never = systemd.report_status(node.ctx()) => match never {},
        };
        let restarts = fatal_error.is_some() && node.ctx().damaged_file.get().is_some();
        if !restarts {
            systemd.report_stopping();
        }
        node.stop().await;
        match fatal_error {
            Some(why) if restarts => {
                tracing::warn!("restarting: {why}");
                anyhow::bail!("{why}; the restart failed: {}", restart())
            }
            Some(why) => anyhow::bail!(why),
            None => tracing::info!("stopped"),
        }
        Ok(ExitCode::SUCCESS)
    })?
}

fn fit_into_memory(config: &mut NodeConfig) -> anyhow::Result<()> {
    let bytes = memory::of(config);
    memory::fit(config, bytes)?;
    atoll_transport::memory::set(bytes);
    if bytes < atoll_transport::memory::FULL_BYTES {
        tracing::info!("caches and budgets are sized for {} MiB of memory", bytes >> 20);
    }
    let finding = memory::check(config, memory::usable(config));
    if finding.level != Level::Ok {
        tracing::warn!("too little memory: {}", finding.message);
    }
    Ok(())
}

fn warn_of_unspecified_host(config: &NodeConfig) {
    let own = config.bootstrap.member(config.node_id);
    let mut advertised = own.into_iter().flat_map(|it| [&it.client, &it.peer]);
    if let Some(address) = advertised.find(|it| is_unspecified(it)) {
        tracing::warn!(
            "this node advertises {address}, at which other machines can't reach it: give its host \
             in the setting bootstrap"
        );
    }
}

/// Ends the process at SIGINT or SIGTERM, until the result is dropped. Process 1 gets no signal that
/// it has no handler for, and the recovery of the data may block the main thread for long.
fn exit_at_stop_signal() -> std::io::Result<oneshot::Sender<()>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let mut signals = runtime.block_on(async { StopSignals::listen() })?;
    let (starting, started) = oneshot::channel();
    std::thread::Builder::new().name("start-signals".into()).spawn(move || {
        runtime.block_on(async {
            tokio::select! {
                biased;
                _ = started => {}
                signal = signals.first() => {
                    tracing::info!(signal, "stopped during the start");
                    std::process::exit(0);
                }
            }
        });
    })?;
    Ok(starting)
}

async fn start(
    mut config: NodeConfig,
    starting: oneshot::Sender<()>,
) -> anyhow::Result<(Instance, StopSignals)> {
    if config.insecure_listen {
        tracing::warn!(
            "insecure_listen: any client that reaches this node can read and write all data"
        );
    }
    if config.tls_allow_anonymous {
        tracing::warn!("tls_allow_anonymous: without users, any client has all rights");
    }
    let listeners = Listeners::bind(&config).await?;
    let bound = listeners.addresses();
    config.bootstrap.use_bound_ports([bound.client, bound.peer, bound.http].map(|it| it.port()));
    let (id, data) = (config.node_id, config.data.clone());
    let members = config.bootstrap.to_string();
    let node = Instance::start(&config, listeners)
        .await
        .with_context(|| format!("node {id} can't start"))?;
    // Install the handlers first: a signal may immediately follow the log line below.
    let signals = StopSignals::listen()?;
    drop(starting);
    let at = node.addresses();
    tracing::info!(node = id.0, client = %at.client, peer = %at.peer, http = %at.http,
        data = %data.display(), bootstrap = members, "node is up");
    Ok((node, signals))
}

/// Reads the certificates again on each signal, which hooks for their renewal send.
async fn reload_on(mut signals: Signal, tls: Option<Tls>) {
    while signals.recv().await.is_some() {
        let Some(tls) = tls.clone() else {
            tracing::info!("SIGHUP ignored: there are no certificates to reload");
            continue;
        };
        tracing::info!("SIGHUP: reading the certificates again");
        let _ = tokio::task::spawn_blocking(move || tls.reload()).await;
    }
}

/// Sends log lines to standard error.
pub(crate) fn start_logging(config: &NodeConfig) -> anyhow::Result<()> {
    use tracing_subscriber::layer::SubscriberExt as _;
    use tracing_subscriber::util::SubscriberInitExt as _;
    let mut filter: tracing_subscriber::filter::Targets = config.log_level.parse()?;
    if !["fjall", "lsm_tree"].iter().any(|name| config.log_level.contains(name)) {
        // The engine's library logs every file that it writes.
        let quiet = tracing::level_filters::LevelFilter::WARN;
        filter = filter.with_target("lsm_tree", quiet);
    }
    if !config.log_level.contains("atoll_audit") {
        filter = filter.with_target("atoll_audit", tracing::level_filters::LevelFilter::INFO);
    }
    let registry = tracing_subscriber::registry().with(filter);
    let is_terminal = std::io::IsTerminal::is_terminal(&std::io::stderr());
    let layer =
        tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_ansi(is_terminal);
    match config.log_format {
        LogFormat::Text => registry.with(layer).try_init()?,
        LogFormat::Json => registry.with(layer.json()).try_init()?,
    }
    Ok(())
}

/// Handlers for SIGINT and SIGTERM. Once installed, these signals no longer kill the process.
pub(crate) struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
}

impl StopSignals {
    pub(crate) fn listen() -> std::io::Result<Self> {
        let (interrupt, terminate) = (SignalKind::interrupt(), SignalKind::terminate());
        Ok(Self { interrupt: signal(interrupt)?, terminate: signal(terminate)? })
    }

    /// Waits for a signal and returns its name.
    pub(crate) async fn first(&mut self) -> &'static str {
        tokio::select! {
            _ = self.interrupt.recv() => "SIGINT",
            _ = self.terminate.recv() => "SIGTERM",
        }
    }
}
