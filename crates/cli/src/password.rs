//! Reading passwords: from a file or a prompt, never from an argument or a variable.

use std::io::{IsTerminal as _, Read as _};
use std::path::Path;

use atoll_client::Secret;
use atoll_client::password::BYTES_MAX;
use console::Term;

use super::exit::Problem;

/// Returns the first line of a file.
pub(crate) fn read(path: &Path) -> Result<Secret, Problem> {
    let mut text = String::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(4 * BYTES_MAX as u64).read_to_string(&mut text))
        .map_err(|error| Problem::local(format!("reading {}", path.display()), &error))?;
    Ok(Secret::new(text.lines().next().unwrap_or_default()))
}

/// Prompts without echo. `flag` is the alternative for scripts.
pub(crate) fn prompt(question: &str, flag: &str) -> Result<Secret, Problem> {
    if !std::io::stderr().is_terminal() {
        return Err(Problem::usage(format!("password required: pass {flag} or use a terminal")));
    }
    let terminal = Term::stderr();
    let typed = terminal.write_str(question).and_then(|()| terminal.read_secure_line());
    typed.map(Secret::new).map_err(|error| Problem::local("reading the password", &error))
}
