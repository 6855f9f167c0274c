"""Packs an `atoll` binary as a tarball, a Debian package and a wheel, and writes their checksums.

`cargo x dist` builds the two inputs and runs this script. It needs Linux with glibc, objdump and dpkg-deb.
"""

import argparse
import base64
import hashlib
import os
import platform
import re
import stat
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
TARBALL_FILES = ["../LICENSE", "atoll.toml", "atoll.service", "alerts.yaml", "grafana.json"]
# A wheel with a manylinux tag may expect these libraries on every system (PEP 600).
SYSTEM_LIBRARY = re.compile(r"(ld-linux.*|lib(c|m|dl|rt|pthread|util|gcc_s))\.so\.\d")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("wheel", type=Path, help="the Python package, as maturin builds it")
    parser.add_argument("folder", type=Path, help="where the packages are written")
    parser.add_argument("--quick", action="store_true", help="do not compress")
    args = parser.parse_args()
    binary, level = args.binary.resolve(), 0 if args.quick else 6
    args.folder.mkdir(parents=True, exist_ok=True)
    version = subprocess.check_output([binary, "--version"], text=True).split()[-1]
    packages = [
        write_wheel(binary, python_version(version), args.wheel, args.folder, level),
        write_tarball(binary, version, args.folder, level),
        write_deb(binary, args.folder, level),
    ]
    sums = "".join(f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.name}\n" for path in packages)
    (args.folder / "SHA256SUMS").write_text(sums)
    print(*packages, sep="\n")


def python_version(version: str) -> str:
    """Spells a pre-release as the name of a wheel does (PEP 440): 0.3.0-rc.1 is 0.3.0rc1."""
    labels = {"alpha": "a", "beta": "b", "rc": "rc", "dev": ".dev"}
    return re.sub(r"-(alpha|beta|rc|dev)\.?(\d*)$", lambda it: labels[it[1]] + (it[2] or "0"), version)


def write_wheel(binary: Path, version: str, source: Path, folder: Path, level: int) -> Path:
    """Copies the wheel and adds the binary as a script, which pip installs beside `python`."""
    name, info = f"atoll-{version}", f"atoll-{version}.dist-info"
    if not (tags := re.fullmatch(rf"{re.escape(name)}-(\w+-\w+)-.*linux.*_{platform.machine()}\.whl", source.name)):
        sys.exit(f"{source} is not a wheel of atoll {version} for Linux on {platform.machine()}")
    with zipfile.ZipFile(source) as wheel:
        files = {entry.filename: wheel.read(entry) for entry in wheel.infolist() if not entry.is_dir()}
    files[f"{name}.data/scripts/atoll"] = binary.read_bytes()
    programs = [path for path, data in files.items() if data.startswith(b"\x7fELF")]
    # The tag of the source is true only for the extension. The binary may need a newer glibc.
    glibc = max(glibc_needed(path, files[path]) for path in programs)
    tag = f"{tags[1]}-manylinux_2_{glibc}_{platform.machine()}"
    files[f"{info}/WHEEL"] = re.sub(rb"(Tag: .*\n)+", f"Tag: {tag}\n".encode(), files[f"{info}/WHEEL"])
    files[f"{info}/licenses/LICENSE"] = (HERE.parent / "LICENSE").read_bytes()
    del files[f"{info}/RECORD"]
    record = "".join(f"{path},sha256={digest(data)},{len(data)}\n" for path, data in files.items())
    files[f"{info}/RECORD"] = f"{record}{info}/RECORD,,\n".encode()

    package = folder / f"{name}-{tag}.whl"
    with zipfile.ZipFile(package, "w") as wheel:
        for path in sorted(files, key=lambda path: path.startswith(info)):
            entry = zipfile.ZipInfo(path)
            entry.external_attr = (stat.S_IFREG | (0o755 if path in programs else 0o644)) << 16
            wheel.writestr(entry, files[path], zipfile.ZIP_DEFLATED, level)
    return package


def glibc_needed(name: str, program: bytes) -> int:
    """Returns N of the oldest glibc 2.N that runs the program, and at least the 17 that Rust needs."""
    with tempfile.NamedTemporaryFile() as file:
        Path(file.name).write_bytes(program)
        headers = subprocess.check_output(["objdump", "-p", file.name], text=True)
    for library in re.findall(r"NEEDED +(\S+)", headers):
        if not SYSTEM_LIBRARY.fullmatch(library):
            sys.exit(f"{name} needs {library}, which a manylinux system may lack")
    # Packed relocations have a version without a number.
    headers = headers.replace("GLIBC_ABI_DT_RELR", "GLIBC_2.36")
    return max([17, *map(int, re.findall(r"GLIBC_2\.(\d+)", headers))])


def digest(data: bytes) -> str:
    return base64.urlsafe_b64encode(hashlib.sha256(data).digest()).decode().rstrip("=")


def write_tarball(binary: Path, version: str, folder: Path, level: int) -> Path:
    name = f"atoll-{version}-linux-{platform.machine()}"
    package = folder / f"{name}.tar.gz"
    files = {"atoll": binary} | {Path(path).name: HERE / path for path in TARBALL_FILES}
    with tarfile.open(package, "w:gz", compresslevel=level) as tarball:
        for member, path in files.items():
            entry, status = tarfile.TarInfo(f"{name}/{member}"), path.stat()
            entry.size, entry.mtime = status.st_size, int(status.st_mtime)
            entry.mode = 0o755 if path == binary else 0o644
            with path.open("rb") as file:
                tarball.addfile(entry, file)
    return package


def write_deb(binary: Path, folder: Path, level: int) -> Path:
    environment = os.environ | ({} if level else {"COMPRESSION": "none"})
    return Path(subprocess.check_output([HERE / "deb/build", binary, folder], env=environment, text=True).strip())


if __name__ == "__main__":
    main()
