//! Free ports that a node gets back when it is started again.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use atoll_runtime::config::NodeConfig;
use tokio::net::TcpSocket;

const ANY: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// Replaces each port 0 of a node's settings by a [`free`] one.
pub(super) fn choose(config: &mut NodeConfig) -> io::Result<()> {
    let NodeConfig { listen, peer_listen, http_listen, nats_listen, nats_monitor_listen, .. } =
        config;
    for address in [listen, peer_listen, http_listen, nats_listen, nats_monitor_listen] {
        if address.parse() == Ok(ANY) {
            *address = free()?.to_string();
        }
    }
    Ok(())
}

/// Returns an address on loopback to listen on.
///
/// While a node is stopped, the kernel could give its port to any other program. So a socket that
/// does not listen stays bound to it until the process ends. Only Linux lets a listener share that port.
pub(super) fn free() -> io::Result<SocketAddr> {
    if !cfg!(target_os = "linux") {
        return Ok(ANY);
    }
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(ANY)?;
    let address = socket.local_addr();
    std::mem::forget(socket);
    address
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn port_stays_taken_while_nothing_listens() {
        let address = free().unwrap();
        drop(TcpListener::bind(address).await.unwrap());
        let taken = TcpSocket::new_v4().unwrap().bind(address).unwrap_err();
        assert_eq!(taken.kind(), io::ErrorKind::AddrInUse);
        TcpListener::bind(address).await.unwrap();
    }
}
