//! Reading passwords: from a file or a prompt, never from an argument or a variable.

use std::io::IsTerminal as _;
use std::path::Path;

use atoll_client::Secret;
use atoll_client::password::BYTES_MAX;
use console::Term;

use super::exit::Problem;

/// Returns the first line of a file.
pub(crate) fn read(path: &Path) -> Result<Secret, Problem> {
    let line =
        atoll_text::read_first_line(path, BYTES_MAX).map_err(|error| match path.exists() {
            true => Problem::file("reading", path)(error),
            // The name may be the password itself.
            false => Problem::local("reading the password file", &error),
        })?;
    Ok(Secret::new(line))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_in_place_of_its_file_is_not_repeated() {
        let problem = read(Path::new("hunter2")).err().unwrap().to_string();
        assert!(problem.contains("password file") && !problem.contains("hunter2"), "{problem}");
    }

    #[test]
    fn files_of_windows_hold_the_same_password() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for bytes in [&b"p w\nmore"[..], b"\xef\xbb\xbfp w\r\n", b"\xff\xfep\0 \0w\0\r\0\n\0"] {
            std::fs::write(&file, bytes).unwrap();
            assert!(read(file.path()).unwrap() == Secret::new("p w"));
        }
    }
}
