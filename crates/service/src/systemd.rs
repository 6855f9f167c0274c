//! Reports the node's state to systemd (`Type=notify`, see `sd_notify(3)`).
//!
//! The service counts as started when its ports are open and its log is read, not when it has a
//! leader: otherwise starting the first node of a cluster would block until the second one runs.

use std::ffi::OsStr;
use std::io;

use atoll_runtime::driver::NodeContext;
#[cfg(target_os = "linux")]
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// The socket that `NOTIFY_SOCKET` names. Without that variable nothing is sent.
pub(crate) struct Notifier {
    socket: Option<UnixDatagram>,
}

impl Notifier {
    pub(crate) fn from_environment() -> Self {
        let socket = std::env::var_os("NOTIFY_SOCKET").and_then(|name| {
            let warn = |error: &io::Error| tracing::warn!(%error, ?name, "can't notify systemd");
            connect(&name).inspect_err(warn).ok()
        });
        Self { socket }
    }

    /// Reports that the node has started, then each change of what `/ready` returns.
    pub(crate) async fn report_status(&self, ctx: &NodeContext) -> ! {
        let mut readiness = ctx.catalog.readiness();
        let mut reported = String::new();
        loop {
            let status = ctx.why_not_ready().unwrap_or_else(|| "serving".to_owned());
            if std::mem::replace(&mut reported, status) != reported {
                self.send(&format!("READY=1\nSTATUS={reported}"));
            }
            if readiness.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    pub(crate) fn report_stopping(&self) {
        self.send("STOPPING=1\nSTATUS=stopping");
    }

    fn send(&self, state: &str) {
        if let Some(Err(error)) = self.socket.as_ref().map(|socket| socket.send(state.as_bytes())) {
            tracing::warn!(%error, state, "can't notify systemd");
        }
    }
}

fn connect(name: &OsStr) -> io::Result<UnixDatagram> {
    let address = match name.as_encoded_bytes() {
        #[cfg(target_os = "linux")]
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(name)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.connect_addr(&address)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}
