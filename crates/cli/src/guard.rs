//! `--guard` and `ATOLL_GUARD`: writes that are conditional on a lock's fencing token.
//!
//! A command gets the guards of the variable with its connection (`connect`): a keyspace has them
//! attached, and a client is handed out only after they are confirmed, unless it is for reads.
//! So each change passes [`for_changes`], which also tells a user at a terminal its context.

use std::ffi::{OsStr, OsString};
use std::io::{self, IsTerminal as _};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::sync::{Once, OnceLock};

use atoll_client::{Bytes, Client, Code, Failure, Guard, Keyspace, KeyspaceId, Token};
use clap::Args;

use super::exit::Problem;
use super::output::note;
use super::text::Encoding;

/// Environment variable with the guards of all enclosing `atoll lock` commands, one per line.
const GUARD: &str = "ATOLL_GUARD";
/// Environment variable with a line `ID:GUARD` for each of them, where `ID` is the id of the lock's
/// keyspace. [`GUARD`] has only names, since users write it too.
const GUARD_IDS: &str = "ATOLL_GUARD_IDS";
/// No keyspace has this id, so the client takes a guard with it for that of a dropped keyspace.
const DROPPED: KeyspaceId = KeyspaceId(0);

/// The name of the context through which this process connects.
pub(crate) static CONTEXT: OnceLock<String> = OnceLock::new();

/// Guards of a write.
#[derive(Args, Clone, Debug)]
pub(crate) struct GuardArgs {
    /// Write only if the lock is still held with this fencing token; applies in addition to the
    /// guards that `atoll lock` sets in ATOLL_GUARD
    #[arg(long, value_name = "LOCK=TOKEN[@KEYSPACE]")]
    guard: Vec<OsString>,
}

impl GuardArgs {
    /// Whether `--guard` was given.
    pub(crate) fn is_given(&self) -> bool {
        !self.guard.is_empty()
    }

    /// Attaches the guards from the flags to `keyspace`.
    pub(crate) async fn over(&self, mut keyspace: Keyspace) -> Result<Keyspace, Problem> {
        // An unset variable in a script must not remove the condition.
        if self.guard.iter().any(|guard| guard.is_empty()) {
            return Err(Problem::usage("--guard is empty; nothing was written"));
        }
        let mut texts = lines_of(GUARD);
        for text in self.guard.iter().map(|guard| guard.as_bytes()) {
            if texts.iter().any(|it| it == text) {
                continue;
            }
            texts.push(text.to_vec());
            let Parts { lock, token, of } = parts(text)?;
            let id = id_of(&keyspace, of).await?;
            keyspace = keyspace.guarded_by(Guard { keyspace: id, lock, token });
        }
        Ok(keyspace)
    }
}

/// As [`inherit`], for a command that is about to change something.
pub(crate) async fn for_changes(keyspace: Keyspace) -> Result<Keyspace, Problem> {
    static NOTE: Once = Once::new();
    if let Some(name) = CONTEXT.get().filter(|_| io::stderr().is_terminal()) {
        NOTE.call_once(|| note!("using context {name}"));
    }
    inherit(keyspace).await
}

/// Attaches the guards in [`GUARD`] to `keyspace`. They don't affect its reads.
pub(crate) async fn inherit(mut keyspace: Keyspace) -> Result<Keyspace, Problem> {
    for text in lines_of(GUARD) {
        let Parts { lock, token, of } = parts(&text)?;
        let is_other = |id: &KeyspaceId| granted_in(&text).is_some_and(|granted| granted != *id);
        let mut id = id_of(&keyspace, of.clone()).await;
        if id.as_ref().is_ok_and(is_other) {
            // This client's copy of the catalog may be older than the lock.
            keyspace.client().newest_catalog().await?;
            id = id_of(&keyspace, of).await;
        }
        let id = match id {
            Err(failure) if failure.code == Code::NotFound => DROPPED,
            // The token means nothing in another keyspace that has taken the name.
            Ok(id) if is_other(&id) => DROPPED,
            id => id?,
        };
        keyspace = keyspace.guarded_by(Guard { keyspace: id, lock, token });
    }
    Ok(keyspace)
}

/// Fails unless the locks in [`GUARD`] are held now. For changes that can't carry a guard.
pub(crate) async fn confirm(client: &Client) -> Result<(), Problem> {
    let name = std::env::var("ATOLL_KEYSPACE").unwrap_or_else(|_| "default".to_owned());
    Ok(for_changes(client.keyspace(&name)).await?.confirm_guards().await?)
}

/// The keyspace in which the innermost `atoll lock` with this guard has got it.
fn granted_in(guard: &[u8]) -> Option<KeyspaceId> {
    lines_of(GUARD_IDS).iter().rev().find_map(|line| {
        let id = line.strip_suffix(guard)?.strip_suffix(b":")?;
        str::from_utf8(id).ok()?.parse().ok().map(KeyspaceId)
    })
}

/// The different lines of an environment variable.
fn lines_of(variable: &str) -> Vec<Vec<u8>> {
    let all = std::env::var_os(variable).unwrap_or_default();
    let mut texts: Vec<Vec<u8>> = Vec::new();
    for text in all.as_bytes().split(|byte| *byte == b'\n') {
        if !text.is_empty() && texts.iter().all(|it| it != text) {
            texts.push(text.to_vec());
        }
    }
    texts
}

/// The id of a lock's keyspace, which is that of the command unless the guard names one.
async fn id_of(keyspace: &Keyspace, name: Option<String>) -> Result<KeyspaceId, Failure> {
    match name {
        Some(name) => keyspace.client().keyspace(&name).id().await,
        None => keyspace.id().await,
    }
}

/// The variables for a child process: the inherited guards plus this one.
pub(crate) fn variables_with(guard: &Guard, keyspace: &str) -> [(&'static str, OsString); 2] {
    let text = guard_text(&guard.lock, guard.token, keyspace);
    let mut with_id = OsString::from(format!("{}:", guard.keyspace.0));
    with_id.push(&text);
    [(GUARD, text), (GUARD_IDS, with_id)].map(|(variable, line)| {
        let mut lines = lines_of(variable);
        lines.push(line.into_vec());
        (variable, OsString::from_vec(lines.join(&b'\n')))
    })
}

/// Formats a guard. A lock name that contains NUL or a newline is hex-encoded.
fn guard_text(lock: &[u8], token: Token, keyspace: &str) -> OsString {
    let is_plain = !lock.iter().any(|byte| matches!(byte, 0 | b'\n'));
    let (name, mark) = match is_plain {
        true => (lock.to_vec(), ""),
        false => (Encoding::Hex.show(lock).into_bytes(), "@hex"),
    };
    let rest = format!("={token}@{keyspace}{mark}");
    OsString::from_vec([name, rest.into_bytes()].concat())
}

#[derive(PartialEq, Debug)]
struct Parts {
    lock: Bytes,
    token: Token,
    of: Option<String>,
}

/// Parses a guard. Tokens and keyspace names contain no `=`, so the last one ends the lock name.
fn parts(text: &[u8]) -> Result<Parts, Problem> {
    let bad = || {
        let text = text.escape_ascii();
        Problem::usage(format!("guard {text} is not LOCK=TOKEN[@KEYSPACE]"))
    };
    let sign = text.iter().rposition(|byte| *byte == b'=').ok_or_else(bad)?;
    let (lock, rest) = (&text[..sign], std::str::from_utf8(&text[sign + 1..]));
    let mut rest = rest.map_err(|_| bad())?.split('@');
    let token = rest.next().and_then(|token| token.parse().ok()).map(Token).ok_or_else(bad)?;
    let of = rest.next();
    let lock = match (rest.next(), rest.next()) {
        (None, _) => Bytes::copy_from_slice(lock),
        (Some("hex"), None) => Encoding::Hex.decode(OsStr::from_bytes(lock))?,
        _ => return Err(bad()),
    };
    if lock.is_empty() || of == Some("") {
        return Err(bad());
    }
    Ok(Parts { lock, token, of: of.map(str::to_owned) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guards_round_trip() {
        let locks: [&[u8]; 6] = [b"m", b"a=b", b"a@b=7", b"a/b:c", b"\xff\xfe", b"two\nlines\0"];
        for lock in locks {
            let text = guard_text(lock, Token(12), "jobs");
            assert!(!text.as_bytes().contains(&b'\n'), "{text:?}");
            let (lock, of) = (Bytes::from_static(lock), Some("jobs".to_owned()));
            assert_eq!(parts(text.as_bytes()).unwrap(), Parts { lock, token: Token(12), of });
        }
        let plain = Parts { lock: Bytes::from_static(b"m"), token: Token(3), of: None };
        assert_eq!(parts(b"m=3").unwrap(), plain);
        for bad in ["m", "=3", "m=x", "m=3@", "m=", "m=3@k@x", "6d=3@k@hex@y"] {
            assert!(parts(bad.as_bytes()).is_err(), "{bad}");
        }
    }
}
