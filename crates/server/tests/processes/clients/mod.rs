//! Unchanged applications of etcd and NATS. `cargo x clients` installs and runs them.

mod kubernetes;
mod patroni;
