//! The initial members of a cluster: `1=host,2=...`, or with ports `1=host:7400/7401/7402,2=...`.

use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

use atoll_base::{ClusterFormat, Incarnation, NodeId};
use atoll_client::{Bytes, NodeRecord};
use atoll_cluster::catalog::Founding;

use super::value;

/// The ports for clients, peers and HTTP of an entry that names none.
pub(super) const DEFAULT_PORTS: [u16; 3] = [7400, 7401, 7402];

/// An initial member and its advertised addresses, each `host:port`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Member {
    /// Its id.
    pub node: NodeId,
    /// The address of its client port.
    pub client: String,
    /// The address of its peer port.
    pub peer: String,
    /// Empty if the list has no HTTP port.
    pub http: String,
    /// Whether its entry names only a host.
    pub has_default_ports: bool,
}

/// The initial members, by ascending id.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Bootstrap {
    /// The members.
    pub members: Vec<Member>,
}

impl Member {
    /// Its record in the catalog, once it runs this build for the first time.
    pub fn record(&self, founding: Founding) -> NodeRecord {
        let record = NodeRecord {
            id: self.node,
            incarnation: Incarnation(1),
            client_address: self.client.clone(),
            peer_address: self.peer.clone(),
            http_address: self.http.clone(),
            unknown: Bytes::new(),
        };
        record.with_format(ClusterFormat::NEWEST).with_founding(founding)
    }
}

impl Bootstrap {
    /// Derives the cluster id from the list and the cluster name; all nodes get the same result.
    pub(crate) fn cluster_id(&self, name: &str) -> u64 {
        crate::fnv::fnv1a(format!("{name}\n{self}").as_bytes()).max(1)
    }

    /// Replaces each port 0 of the only member by the port that the node has got: for clients, peers
    /// and HTTP. A list of several members must be the same on all nodes, and stays as it is.
    pub fn use_bound_ports(&mut self, ports: [u16; 3]) {
        let [member] = &mut self.members[..] else { return };
        let addresses = [&mut member.client, &mut member.peer, &mut member.http];
        for (address, port) in addresses.into_iter().zip(ports) {
            if let Some(host) = address.strip_suffix(":0") {
                *address = format!("{host}:{port}");
            }
        }
    }

    /// The entry of `node`.
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.members.iter().find(|m| m.node == node)
    }
}

impl FromStr for Bootstrap {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut members = Vec::new();
        for entry in text.split(',').map(str::trim).filter(|e| !e.is_empty()) {
            members.push(member(entry).map_err(|why| format!("entry {entry:?}: {why}"))?);
        }
        members.sort_by_key(|m: &Member| m.node);
        for pair in members.windows(2) {
            if pair[0].node == pair[1].node {
                return Err(format!("node {} is listed twice", pair[0].node));
            }
        }
        Ok(Self { members })
    }
}

fn member(entry: &str) -> Result<Member, String> {
    let (id, addresses) = entry.split_once('=').ok_or("missing '=' after the node id")?;
    let node = value::number(id.trim(), 1, u64::MAX).map_err(|why| format!("node id: {why}"))?;
    let host = addresses.trim();
    if is_host(host) {
        let [client, peer, http] = DEFAULT_PORTS.map(|port| format!("{host}:{port}"));
        return Ok(Member { node: NodeId(node), client, peer, http, has_default_ports: true });
    }
    let mut parts = addresses.split('/');
    let client = value::address(parts.next().unwrap_or_default())?;
    let host = client.rsplit_once(':').expect("an address has a port").0.to_owned();
    let at = |port: &str| value::address(&format!("{host}:{port}"));
    let peer = at(parts.next().ok_or("missing '/PEER_PORT' after the client port")?)?;
    let http = parts.next().map(at).transpose()?.unwrap_or_default();
    if parts.next().is_some() {
        return Err("there are more than three ports".to_owned());
    }
    Ok(Member { node: NodeId(node), client, peer, http, has_default_ports: false })
}

/// Whether a text is a host without ports. A lone port is not, nor are entries with a wrong separator.
fn is_host(text: &str) -> bool {
    if let Some(address) = text.strip_circumfix('[', ']') {
        return address.parse::<Ipv6Addr>().is_ok();
    }
    text.bytes().all(|it| it.is_ascii_alphanumeric() || b"._-".contains(&it))
        && !text.bytes().all(|it| it.is_ascii_digit())
}

impl fmt::Display for Bootstrap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let port = |address: &str| address.rsplit_once(':').map(|(_, port)| port.to_owned());
        for (i, m) in self.members.iter().enumerate() {
            let comma = if i == 0 { "" } else { "," };
            write!(f, "{comma}{}={}/{}", m.node, m.client, port(&m.peer).unwrap_or_default())?;
            if let Some(port) = port(&m.http) {
                write!(f, "/{port}")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_bootstrap() {
        atoll_fuzz::check_text(
            &["1=10.0.0.1:7400/7401,2=[::1]:7400/7401/7402,3=db3"],
            str::parse::<Bootstrap>,
        );
    }
}
