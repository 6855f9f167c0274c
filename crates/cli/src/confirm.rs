//! Confirmation prompts for destructive commands.

use std::io::{self, BufRead as _, IsTerminal as _, Write as _};

use super::exit::Problem;

/// Whether an interactive prompt is possible.
pub(crate) fn has_terminal() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// The rule for a command that removes data which it does not name: it asks on a terminal, and
/// needs `--yes` elsewhere.
///
/// # Errors
/// Fails without the user's consent.
pub(crate) fn confirm_removal(what: &str, yes: bool) -> Result<(), Problem> {
    match yes {
        true => Ok(()),
        false if has_terminal() => confirm(&format!("Remove {what}")),
        false => Err(Problem::usage(format!("this removes {what}: use --yes to confirm"))),
    }
}

/// Prompts for confirmation of `what`.
///
/// # Errors
/// Fails unless the user enters `y` or `yes`.
pub(crate) fn confirm(what: &str) -> Result<(), Problem> {
    let failed = |e: io::Error| Problem::local("confirmation prompt", &e);
    let (mut screen, what) = (io::stderr(), atoll_text::print::inert(what));
    write!(screen, "{what}? [y/N] ").and_then(|()| screen.flush()).map_err(failed)?;
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer).map_err(failed)?;
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Problem::usage("cancelled; use --yes to skip the confirmation")),
    }
}
