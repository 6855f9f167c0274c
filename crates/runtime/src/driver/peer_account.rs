//! Keeps the other accounts of a machine from a peer port on loopback that has no TLS.
//!
//! That port gives all rights. The node's own account and `root` can read the data folder anyway.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr};

/// Whether the process at `remote` runs as this node's account or as `root`. It blocks.
pub(super) fn is_trusted(remote: SocketAddr, local: SocketAddr) -> bool {
    // Other systems are only for development, and don't list the owners of sockets.
    if !cfg!(target_os = "linux") {
        return true;
    }
    // The kernel may leave out a line while other sockets close.
    let Some(owner) = (0..3).find_map(|_| owner(remote, local)) else {
        tracing::debug!(%remote, "a connection to the peer port has no owner");
        return false;
    };
    let is_trusted = [0, rustix::process::geteuid().as_raw()].contains(&owner);
    if !is_trusted {
        tracing::warn!(
            uid = owner,
            "a process of another account was refused at the peer port: nodes of several accounts \
             need TLS or insecure_listen"
        );
    }
    is_trusted
}

/// The account that owns the socket at `from`, which is connected to `to`.
fn owner(from: SocketAddr, to: SocketAddr) -> Option<u32> {
    let mapped = |it: SocketAddr| match it.ip() {
        IpAddr::V4(ip) => SocketAddr::new(ip.to_ipv6_mapped().into(), it.port()),
        IpAddr::V6(_) => it,
    };
    let find = |table: &str, from, to| {
        // 01 is an established connection. A socket that its process has closed is listed as root's.
        let wanted = format!(" {} {} 01 ", as_listed(from), as_listed(to));
        let mut lines = BufReader::new(File::open(table).ok()?).lines().map_while(Result::ok);
        lines.find(|line| line.contains(&wanted))?.split_whitespace().nth(7)?.parse().ok()
    };
    find("/proc/net/tcp", from, to).or_else(|| find("/proc/net/tcp6", mapped(from), mapped(to)))
}

/// An address as `proc_net(5)` writes it.
fn as_listed(address: SocketAddr) -> String {
    let bytes = match address.ip() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let words =
        bytes.as_chunks::<4>().0.iter().map(|it| format!("{:08X}", u32::from_ne_bytes(*it)));
    format!("{}:{:04X}", String::from_iter(words), address.port())
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn connection_has_an_owner_until_its_process_closes_it() {
        // A machine may lack IPv6.
        let listeners = ["127.0.0.1:0", "[::1]:0"].map(TcpListener::bind);
        assert!(listeners[0].is_ok());
        for listener in listeners.into_iter().flatten() {
            let local = listener.local_addr().unwrap();
            let caller = TcpStream::connect(local).unwrap();
            let (_accepted, remote) = listener.accept().unwrap();
            assert!(is_trusted(remote, local), "{local}");
            drop(caller);
            assert!(!is_trusted(remote, local), "{local}");
        }
    }
}
