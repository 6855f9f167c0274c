//! Unchanged applications of etcd. `cargo x clients` installs and runs them.

mod kubernetes;
mod patroni;
