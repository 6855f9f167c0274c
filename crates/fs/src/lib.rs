//! The interfaces of the places where files are kept.
//!
//! - [`disk`]: the file system. [`RealDisk`] is the host's; [`MemDisk`] is the simulator's, with
//!   lost writes, torn writes and bit flips.
//! - [`objects`]: an object store such as S3.
//!
//! Jobs and backups need files but no storage engine. With this crate, neither they nor the client
//! library depend on `atoll-storage`.

pub mod disk;
pub mod objects;

pub use disk::{Disk, DiskFile, MemDisk, OpenMode, RealDisk};
