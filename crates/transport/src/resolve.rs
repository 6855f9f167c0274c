//! Looks up host names, and opens TCP connections to them.
//!
//! A lookup takes five seconds if the first name server is down, which is longer than a connection
//! attempt may take. So a lookup goes on after its attempt has failed, and a later attempt uses the
//! answer. Each lookup has a thread of its own, because a runtime that shuts down waits for its
//! blocking tasks.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;

/// How long a connection attempt waits for a lookup. It is less than the limit of a whole attempt,
/// so that the error can name DNS.
const LOOKUP_WAIT: Duration = Duration::from_secs(1);
/// A failed lookup is kept for this long at most, so that the next attempt can name its cause.
const FAILURE_KEPT_MAX: Duration = Duration::from_secs(2);
/// The least time for each address of a name.
const CONNECT_TIME_MIN: Duration = Duration::from_millis(500);

/// The lookups that run or have a usable answer, by process id and host. A forked process has
/// none of its parent's threads, and so must not wait for their lookups.
static LOOKUPS: Mutex<BTreeMap<(u32, String), Lookup>> = Mutex::new(BTreeMap::new());

type Lookup = watch::Receiver<Option<Answer>>;

struct Answer {
    addresses: Result<Vec<IpAddr>, String>,
    /// An answer is used for twice as long as it took. So a quick resolver decides every attempt.
    usable_until: Instant,
}

/// Returns the addresses of `host:port`, however long that takes. Cancel safe: yes.
///
/// # Errors
/// If the name has no address.
pub async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(literal) = address.parse() {
        return Ok(vec![literal]);
    }
    let failed = |why: &str| io::Error::other(format!("the DNS lookup of {address} failed: {why}"));
    let parts = address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = parts.ok_or_else(|| failed("it is not host:port"))?;
    let mut lookup = begin_lookup(host)?;
    let answer = lookup.wait_for(Option::is_some).await.map_err(io::Error::other)?;
    let found = answer.as_ref().expect("it has waited for the answer").addresses.as_ref();
    Ok(found.map_err(|why| failed(why))?.iter().map(|ip| SocketAddr::new(*ip, port)).collect())
}

/// Starts a lookup, unless one runs or has a usable answer.
fn begin_lookup(host: &str) -> io::Result<Lookup> {
    let mut lookups = LOOKUPS.lock().unwrap_or_else(PoisonError::into_inner);
    let now = Instant::now();
    lookups.retain(|_, lookup| lookup.borrow().as_ref().is_none_or(|it| now < it.usable_until));
    let key = (std::process::id(), host.to_owned());
    if let Some(lookup) = lookups.get(&key) {
        return Ok(lookup.clone());
    }
    let ((sender, lookup), host) = (watch::channel(None), host.to_owned());
    std::thread::Builder::new().name("dns".into()).spawn(move || {
        let found = (&*host, 0).to_socket_addrs().map_err(|error| error.to_string());
        let addresses = found.map(|all| all.map(|it| it.ip()).collect());
        let kept_max = if addresses.is_ok() { Duration::MAX } else { FAILURE_KEPT_MAX };
        let usable_until = Instant::now() + kept_max.min(2 * now.elapsed());
        sender.send_replace(Some(Answer { addresses, usable_until }));
    })?;
    lookups.insert(key, lookup.clone());
    Ok(lookup)
}

/// Tries the addresses of `host:port` in order, each with a share of `time_limit`.
pub(crate) async fn connect_tcp(address: &str, time_limit: Duration) -> io::Result<TcpStream> {
    let addresses = timeout(LOOKUP_WAIT, resolve(address)).await.map_err(|_| {
        let text = format!("the DNS lookup of {address} has no answer yet");
        io::Error::new(io::ErrorKind::TimedOut, text)
    })??;
    let mut failure = io::Error::new(io::ErrorKind::NotFound, "the host name has no address");
    for one in &addresses {
        let share = CONNECT_TIME_MIN.max(time_limit / addresses.len() as u32);
        let connects = timeout(share, TcpStream::connect(one));
        match connects.await.map_err(io::Error::from).flatten() {
            Ok(stream) => return stream.set_nodelay(true).map(|()| stream),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}
