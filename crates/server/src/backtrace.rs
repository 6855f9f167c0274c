//! Panics print a backtrace by default, because a defect may not occur again once someone has set
//! `RUST_BACKTRACE`.

use std::backtrace::Backtrace;
use std::io::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};

/// A node outlives the panic of a request, and a client may repeat that request. Later panics get
/// no backtrace, which would slow the node down and fill its log.
const BACKTRACES_MAX: u64 = 10;

/// Sets the panic hook, unless `RUST_BACKTRACE` says what to print.
pub(crate) fn print_on_panic() {
    if std::env::var_os("RUST_BACKTRACE").is_some() {
        return;
    }
    let panics = AtomicU64::new(0);
    std::panic::set_hook(Box::new(move |panic| {
        let thread = std::thread::current();
        let (name, version) = (thread.name().unwrap_or("<unnamed>"), env!("CARGO_PKG_VERSION"));
        // The message goes first, in case the process ends while it looks up the names.
        let _ = std::io::stderr().write_all(format!("\nthread '{name}' {panic}\n").as_bytes());
        if panics.fetch_add(1, Ordering::Relaxed) < BACKTRACES_MAX {
            let text = format!("backtrace of atoll {version}:\n{}", Backtrace::force_capture());
            let _ = std::io::stderr().write_all(text.as_bytes());
        }
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    const IS_CHILD: &str = "ATOLL_TEST_PANICS";

    #[inline(never)]
    fn function_with_a_defect() {
        panic!("planted");
    }

    /// The hook belongs to the process, so the test runs itself in another one.
    #[test]
    fn first_panics_name_their_functions() {
        if std::env::var_os(IS_CHILD).is_some() {
            print_on_panic();
            for _ in 0..=BACKTRACES_MAX {
                assert!(std::panic::catch_unwind(function_with_a_defect).is_err());
            }
            return;
        }
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        child.arg("first_panics_name_their_functions").env(IS_CHILD, "1");
        let output = child.env_remove("RUST_BACKTRACE").output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        let count = |text| said.matches(text).count() as u64;
        assert_eq!(count("panicked at"), BACKTRACES_MAX + 1, "{said}");
        assert_eq!(count("backtrace of atoll"), BACKTRACES_MAX, "{said}");
        assert!(count("tests::function_with_a_defect") >= BACKTRACES_MAX, "{said}");
    }
}
