//! Unchanged applications of etcd and NATS. `cargo x clients` installs them and runs these tests.

mod kubernetes;
mod nats;
mod patroni;
