//! Unchanged applications of etcd and NATS. `cargo x clients` installs them and runs these tests.

mod kubernetes;
mod nats;
mod patroni;
mod traefik;

use std::path::PathBuf;

/// The path that `cargo x clients` has put into a variable.
fn installed(variable: &str) -> PathBuf {
    let path = std::env::var_os(variable);
    path.unwrap_or_else(|| panic!("{variable} is not set: run `cargo x clients`")).into()
}
