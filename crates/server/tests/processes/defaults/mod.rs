//! With the defaults, nothing is dropped or exposed unless the user has asked for it.

mod exposure;
mod removal;
mod results;

use crate::cli::Shell;

impl Shell<'_> {
    /// Runs a command line that must succeed, and returns its output.
    fn does(&self, line: &str) -> String {
        self.text(&Vec::from_iter(line.split(' ')))
    }

    /// Runs a command line that must exit with `code`, and print `text` to standard error.
    fn refuses(&self, line: &str, code: i32, text: &str) {
        self.fails(&Vec::from_iter(line.split(' ')), code, &[text]);
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.folder.join(name), text).expect("a file");
    }
}
