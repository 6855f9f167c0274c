//! `cargo x dist`: the tarball, the Debian package and the wheel of a release.
//!
//! [`pgo`] builds the binary and [`python`] the Python package. `packaging/build.py` packs them,
//! and `packaging/check` tries the packages outside the repository.

use std::path::{Path, PathBuf, absolute};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::cargo::{is_available, is_on_path, require, target_folder};
use crate::{flags, long_tests, pgo, python};

/// Builds the inputs that `arguments` don't name, and packs them.
pub(crate) fn run(root: &Path, arguments: &[String]) -> Result<()> {
    let [binary, wheel, folder] = flags::texts(arguments, ["--binary", "--wheel", "--out"])?;
    let existing =
        |path: &str| Path::new(path).canonicalize().with_context(|| format!("cannot read {path}"));
    let (binary, wheel) = (binary.map(existing).transpose()?, wheel.map(existing).transpose()?);
    let folder = absolute(folder.map_or(target_folder()?.join("packages"), PathBuf::from))?;
    for program in ["python3", "dpkg-deb", "objdump", "readelf"] {
        ensure!(is_on_path(program), "packing needs {program}, which is not on the path");
    }
    if binary.is_none() {
        pgo::check_tools(root)?;
    }
    let wheel = wheel.map_or_else(|| python::build_optimized(root), Ok)?;
    let binary = binary.map_or_else(|| pgo::build(root), Ok)?;
    pack_and_check(root, &[&binary, &wheel], &folder)
}

/// Packs the binary and the wheel that `cargo x ci` has built for its tests, without compression.
pub(crate) fn test(root: &Path) -> Result<()> {
    if !python::is_possible() || !is_available("dpkg-deb") {
        return Ok(());
    }
    let folder = target_folder()?.join("debug/packages");
    let (binary, wheel) = (long_tests::atoll()?, python::wheel_of("dev")?);
    pack_and_check(root, &[Path::new("--quick"), &binary, &wheel], &folder)?;
    Ok(std::fs::remove_dir_all(folder)?)
}

fn pack_and_check(root: &Path, inputs: &[&Path], folder: &Path) -> Result<()> {
    require(Command::new("python3").arg(root.join("packaging/build.py")).args(inputs).arg(folder))?;
    require(Command::new(root.join("packaging/check")).arg(folder))
}
