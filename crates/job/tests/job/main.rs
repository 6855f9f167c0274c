//! Jobs on real files.

mod compare;
mod files;
