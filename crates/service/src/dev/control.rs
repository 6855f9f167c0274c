//! `atoll dev stop NODE` and the like: the buttons of the console, for scripts.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use atoll_text::show;
use clap::{Args, Subcommand};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(60);
const RESPONSE_BYTES_MAX: u64 = 64 << 10;

/// Changes one node of a running `atoll dev`.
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
    /// Cut a node off from the other nodes; clients still reach it
    Isolate(Target),
    /// Reconnect an isolated node
    Rejoin(Target),
}

#[derive(Args, Clone, Debug)]
pub(super) struct Target {
    /// Node id
    node: u64,
    /// Address of the console that `atoll dev` printed
    #[arg(
        long,
        env = "ATOLL_DEV_CONSOLE",
        default_value = "127.0.0.1:7409",
        value_name = "IP:PORT"
    )]
    console: SocketAddr,
}

impl Control {
    pub(super) fn run(&self) -> anyhow::Result<ExitCode> {
        let (action, target) = match self {
            Self::Stop(target) => ("stop", target),
            Self::Start(target) => ("start", target),
            Self::Pause(target) => ("pause", target),
            Self::Resume(target) => ("resume", target),
            Self::Isolate(target) => ("isolate", target),
            Self::Rejoin(target) => ("rejoin", target),
        };
        let no_console = || format!("no console of `atoll dev` at {}", target.console);
        let response = target.post(action).with_context(no_console)?;
        let body = response.split_once("\r\n\r\n").map(|(_, body)| body);
        let body = body.filter(|body| !body.is_empty()).with_context(no_console)?;
        match serde_json::from_str::<Value>(body).unwrap_or_default()["state"].as_str() {
            Some(state) => show!("node {} is {state}", target.node),
            None => bail!("{action} refused: {body}"),
        }
        Ok(ExitCode::SUCCESS)
    }
}

impl Target {
    fn post(&self, action: &str) -> io::Result<String> {
        let Self { node, console } = self;
        let body = json!({ "action": action }).to_string();
        let request = format!(
            "POST /api/dev/{node} HTTP/1.0\r\nhost: {console}\r\natoll-console: 1\r\n\
             content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut stream = TcpStream::connect_timeout(console, TIMEOUT)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(request.as_bytes())?;
        io::read_to_string(stream.take(RESPONSE_BYTES_MAX))
    }
}
