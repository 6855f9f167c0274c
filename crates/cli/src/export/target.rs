//! The destination of an export: standard output, a pipe or device, or a file that is replaced
//! atomically.
//!
//! A file is first written under a temporary name in the same folder, so that readers never see a
//! partial export. Permissions, owner and links of an existing file are preserved. Pipes, devices
//! and `/dev/fd` paths are written directly.

use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

use crate::exit::Problem;
use crate::output::{note, stdout_is_terminal};

/// Maximum number of symbolic links to follow.
const LINKS_MAX: usize = 40;
/// Like a backup, a new export is for its owner only.
const NEW_FILE_MODE: u32 = 0o600;

pub(super) enum Target {
    StandardOutput(BufWriter<io::Stdout>),
    /// Standard output on a terminal, with the start of a line whose control characters are yet to
    /// be escaped.
    Terminal(Vec<u8>),
    /// Written directly.
    Stream {
        out: BufWriter<File>,
        path: PathBuf,
    },
    /// Written to a temporary file, which replaces `path` when complete.
    File {
        out: BufWriter<NamedTempFile>,
        path: PathBuf,
        old: Option<Box<Metadata>>,
    },
}

impl Target {
    /// Opens `path`; `None` and `-` mean standard output.
    pub(super) fn open(path: Option<&Path>) -> Result<Self, Problem> {
        let Some(path) = path.filter(|path| *path != Path::new("-")) else {
            return Ok(match stdout_is_terminal() {
                true => Self::Terminal(Vec::new()),
                false => Self::StandardOutput(BufWriter::new(io::stdout())),
            });
        };
        Self::of_path(path).map_err(|e| failed(path, &e))
    }

    fn of_path(path: &Path) -> io::Result<Self> {
        let stream =
            |out: File| Ok(Self::Stream { out: BufWriter::new(out), path: path.to_owned() });
        let old = match fs::metadata(path) {
            Ok(found) => Some(found),
            Err(e) if e.kind() == io::ErrorKind::NotFound => None,
            Err(e) => return Err(e),
        };
        if is_descriptor(path) || old.as_ref().is_some_and(|old| !old.is_file()) {
            return stream(File::options().append(true).open(path)?);
        }
        let path = resolve_links(path)?;
        let folder = path.parent().filter(|folder| !folder.is_empty());
        let folder = folder.unwrap_or(Path::new("."));
        let mode = old.as_ref().map_or(NEW_FILE_MODE, |old| old.mode() & 0o777);
        let mut prefix = std::ffi::OsString::from(".");
        prefix.push(path.file_name().unwrap_or_default());
        let temporary = tempfile::Builder::new()
            .prefix(&prefix)
            .suffix(".part")
            .permissions(Permissions::from_mode(mode))
            .tempfile_in(folder);
        match temporary {
            Ok(file) => Ok(Self::File { out: BufWriter::new(file), path, old: old.map(Box::new) }),
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied && old.is_some() => {
                let out = File::create(&path)?;
                note!(
                    "{} is incomplete until the export ends: its folder is not writable",
                    path.display()
                );
                stream(out)
            }
            Err(e) => Err(e),
        }
    }

    /// Whether an interrupted export must remove a temporary file.
    pub(super) fn is_temporary(&self) -> bool {
        matches!(self, Self::File { .. })
    }

    /// Flushes the output and moves a temporary file into place.
    pub(super) fn finish(self) -> Result<(), Problem> {
        match self {
            Self::StandardOutput(mut out) => out.flush().map_err(|e| Problem::output(&e)),
            Self::Terminal(mut line) => show(&mut line).map_err(|e| Problem::output(&e)),
            Self::Stream { mut out, path } => out.flush().map_err(|e| failed(&path, &e)),
            Self::File { out, path, old } => {
                let file = out.into_inner().map_err(|e| failed(&path, e.error()))?;
                put_in_place(file, &path, old.as_deref()).map_err(|e| failed(&path, &e))
            }
        }
    }

    /// Adds the destination to a write error.
    pub(super) fn failed(&self, error: &io::Error) -> Problem {
        match self {
            Self::StandardOutput(_) | Self::Terminal(_) => Problem::output(error),
            Self::Stream { path, .. } | Self::File { path, .. } => failed(path, error),
        }
    }
}

/// Writes the text to the terminal, and clears it.
fn show(text: &mut Vec<u8>) -> io::Result<()> {
    let shown = atoll_text::print::inert_for_json(&String::from_utf8_lossy(text));
    text.clear();
    io::stdout().write_all(shown.as_bytes())
}

impl Write for Target {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::StandardOutput(out) => out.write(bytes),
            Self::Terminal(line) => {
                line.extend(bytes);
                if bytes.ends_with(b"\n") {
                    show(line)?;
                }
                Ok(bytes.len())
            }
            Self::Stream { out, .. } => out.write(bytes),
            Self::File { out, .. } => out.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::StandardOutput(out) => out.flush(),
            Self::Terminal(line) => show(line),
            Self::Stream { out, .. } => out.flush(),
            Self::File { out, .. } => out.flush(),
        }
    }
}

fn failed(path: &Path, error: &io::Error) -> Problem {
    Problem::local(format!("write of {}", path.display()), error)
}

/// Whether the path names an open file descriptor, whose file must not be replaced.
fn is_descriptor(path: &Path) -> bool {
    let names = ["/dev/fd", "/dev/stdin", "/dev/stdout", "/dev/stderr", "/proc"];
    names.iter().any(|name| path.starts_with(name))
}

/// Follows symbolic links. The target need not exist.
fn resolve_links(path: &Path) -> io::Result<PathBuf> {
    let mut path = path.to_owned();
    for _ in 0..LINKS_MAX {
        match fs::read_link(&path) {
            Ok(to) => path = path.parent().unwrap_or(Path::new("")).join(to),
            Err(_) => return Ok(path),
        }
    }
    Err(io::Error::other(format!("more than {LINKS_MAX} levels of symbolic links")))
}

/// Renames `file` to `path`, or copies its contents if a rename would lose hard links or the owner.
fn put_in_place(mut file: NamedTempFile, path: &Path, old: Option<&Metadata>) -> io::Result<()> {
    file.as_file().sync_all()?;
    let new = file.as_file().metadata()?;
    let is_kept =
        |old: &&Metadata| old.nlink() > 1 || (old.uid(), old.gid()) != (new.uid(), new.gid());
    if old.filter(is_kept).is_some() {
        let mut existing = File::create(path)?;
        io::copy(&mut file.reopen()?, &mut existing)?;
        return existing.sync_all();
    }
    if let Some(old) = old {
        file.as_file_mut().set_permissions(old.permissions())?;
    }
    file.persist(path).map_err(|e| e.error)?;
    let folder = path.parent().filter(|folder| !folder.is_empty());
    File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn export(path: &Path, text: &str) {
        let mut target = Target::open(Some(path)).unwrap();
        target.write_all(text.as_bytes()).unwrap();
        target.finish().unwrap();
    }

    #[test]
    fn files_keep_their_links_and_permissions() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        let read = |name: &str| fs::read_to_string(at(name)).unwrap();
        let mode = |name: &str| fs::metadata(at(name)).unwrap().mode() & 0o777;
        export(&at("new"), "1");
        assert_eq!((read("new"), mode("new")), ("1".to_owned(), 0o600));

        fs::set_permissions(at("new"), Permissions::from_mode(0o640)).unwrap();
        symlink("new", at("link")).unwrap();
        export(&at("link"), "2");
        assert_eq!((read("new"), mode("new")), ("2".to_owned(), 0o640));
        assert!(fs::symlink_metadata(at("link")).unwrap().is_symlink());

        symlink("later", at("early")).unwrap();
        export(&at("early"), "3");
        assert_eq!(read("later"), "3");

        fs::hard_link(at("new"), at("other name")).unwrap();
        export(&at("new"), "4");
        assert_eq!((read("other name"), mode("new")), ("4".to_owned(), 0o640));

        symlink("round", at("round")).unwrap();
        assert!(Target::open(Some(&at("round"))).is_err());
        drop(Target::open(Some(&at("new"))).unwrap());
        export(Path::new("/dev/null"), "5");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 6, "nothing temporary is left");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn file_under_dev_is_replaced_unless_named_by_descriptor() {
        use std::os::fd::AsRawFd as _;
        let folder = tempfile::tempdir_in("/dev/shm").unwrap();
        let path = folder.path().join("x.jsonl");
        export(&path, "1");
        export(&path, "2");
        let open = File::open(&path).unwrap();
        export(Path::new(&format!("/dev/fd/{}", open.as_raw_fd())), "3");
        assert_eq!(fs::read_to_string(path).unwrap(), "23");
    }
}
