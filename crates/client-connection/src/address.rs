//! Parses node addresses, including etcd-style endpoint URLs.

use atoll_base::{Code, Failure, secret};

/// Normalizes `given` to `host:port` by removing whitespace, the scheme and a trailing slash.
///
/// # Errors
/// `InvalidArgument` for `https://` without certificates, other schemes, and a password.
pub fn plain(given: &str, has_tls: HasTls) -> Result<&str, Failure> {
    secret::check_address(given)?;
    let address = given.trim();
    let (scheme, rest) = match address.split_once("://") {
        Some((scheme, rest)) => (scheme, rest),
        None => ("http", address),
    };
    let is_https = scheme.eq_ignore_ascii_case("https");
    if scheme.eq_ignore_ascii_case("http") || (is_https && has_tls == HasTls::Yes) {
        return Ok(rest.trim_suffix('/'));
    }
    let text = match is_https {
        true => format!("\"{address}\" requires TLS, but no certificates are configured"),
        false => format!("\"{address}\" has unsupported scheme {scheme}://: expected host:port"),
    };
    Err(Failure::new(Code::InvalidArgument, text))
}

/// Whether a client has certificates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HasTls {
    /// It connects with TLS.
    Yes,
    /// It connects without TLS.
    No,
}

/// Whether the host of `address` is `0.0.0.0` or `[::]`, which leads each caller to its own machine.
#[must_use]
pub fn is_unspecified(address: &str) -> bool {
    address.parse::<std::net::SocketAddr>().is_ok_and(|it| it.ip().is_unspecified())
}

/// Whether `address` is a host and a port.
pub(crate) fn has_port(address: &str) -> bool {
    address.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcd_endpoint_urls_are_accepted() {
        for given in ["db1:7400", " db1:7400 ", "http://db1:7400", "HTTP://db1:7400/", "db1:7400\n"]
        {
            assert_eq!(plain(given, HasTls::No).unwrap(), "db1:7400", "{given:?}");
        }
        assert_eq!(plain("http://[::1]:7400", HasTls::No).unwrap(), "[::1]:7400");
        assert_eq!(plain("https://db1:7400", HasTls::Yes).unwrap(), "db1:7400");
        for (given, word) in [("https://db1:7400", "TLS"), ("unix:///run/x", "unix://")] {
            let refused = plain(given, HasTls::No).unwrap_err();
            assert!(refused.message.contains(word), "{refused}");
        }
        for bad in ["db1", ":7400", "db1:", "db1:0", "db1:70000", ""] {
            assert!(!has_port(bad), "{bad}");
        }
    }
}
