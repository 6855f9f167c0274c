//! `atoll dev stop NODE` and the like: the buttons of the console, for scripts.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use atoll_cluster::catalog::region::Region;
use atoll_text::show;
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::topology::parse_region;

/// The console of a cluster with the default ports.
pub(super) const CONSOLE: &str = "127.0.0.1:7409";
const TIMEOUT: Duration = Duration::from_secs(60);
const RESPONSE_BYTES_MAX: u64 = 64 << 10;

/// Changes one node or region of a running `atoll dev`.
#[derive(Subcommand, Clone, Debug)]
pub(super) enum Control {
    /// Stop a node of the running cluster without transferring its leaderships
    Stop(Target),
    /// Start a stopped node
    Start(Target),
    /// Make a node hang
    Pause(Target),
    /// Resume a paused node
    Resume(Target),
    /// Cut a node or a region off from the others; clients without a region still reach it
    Isolate(Part),
    /// Reconnect an isolated node or region
    Rejoin(Part),
}

#[derive(Args, Clone, Debug)]
pub(super) struct Target {
    /// Node id
    node: u64,
    #[command(flatten)]
    console: Console,
}

#[derive(Args, Clone, Debug)]
pub(super) struct Part {
    /// Node id
    #[arg(required_unless_present = "region", conflicts_with = "region")]
    node: Option<u64>,
    /// A whole region; its nodes and clients still reach each other
    #[arg(long, value_name = "NAME", value_parser = parse_region)]
    region: Option<Region>,
    #[command(flatten)]
    console: Console,
}

#[derive(Args, Clone, Debug)]
struct Console {
    /// Address of the console that `atoll dev` printed
    #[arg(long, env = "ATOLL_DEV_CONSOLE", default_value = CONSOLE, value_name = "IP:PORT")]
    console: SocketAddr,
}

impl Control {
    pub(super) fn run(&self) -> anyhow::Result<ExitCode> {
        match self {
            Self::Stop(it) => it.console.act_on_node("stop", it.node),
            Self::Start(it) => it.console.act_on_node("start", it.node),
            Self::Pause(it) => it.console.act_on_node("pause", it.node),
            Self::Resume(it) => it.console.act_on_node("resume", it.node),
            Self::Isolate(part) => part.act("isolate"),
            Self::Rejoin(part) => part.act("rejoin"),
        }
    }
}

impl Part {
    fn act(&self, action: &str) -> anyhow::Result<ExitCode> {
        match &self.region {
            Some(it) => self.console.act(action, &format!("regions/{it}"), &format!("region {it}")),
            None => self.console.act_on_node(action, self.node.context("a node is required")?),
        }
    }
}

impl Console {
    fn act_on_node(&self, action: &str, node: u64) -> anyhow::Result<ExitCode> {
        self.act(action, &node.to_string(), &format!("node {node}"))
    }

    fn act(&self, action: &str, path: &str, name: &str) -> anyhow::Result<ExitCode> {
        let no_console = || format!("no console of `atoll dev` at {}", self.console);
        let response = self.post(action, path).with_context(no_console)?;
        let body = response.split_once("\r\n\r\n").map(|(_, body)| body);
        let body = body.filter(|body| !body.is_empty()).with_context(no_console)?;
        match serde_json::from_str::<Value>(body).unwrap_or_default()["state"].as_str() {
            Some(state) => show!("{name} is {state}"),
            None => bail!("{action} refused: {body}"),
        }
        Ok(ExitCode::SUCCESS)
    }

    fn post(&self, action: &str, path: &str) -> io::Result<String> {
        let console = &self.console;
        let body = json!({ "action": action }).to_string();
        let request = format!(
            "POST /api/dev/{path} HTTP/1.0\r\nhost: {console}\r\natoll-console: 1\r\n\
             content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut stream = TcpStream::connect_timeout(console, TIMEOUT)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(request.as_bytes())?;
        io::read_to_string(stream.take(RESPONSE_BYTES_MAX))
    }
}
