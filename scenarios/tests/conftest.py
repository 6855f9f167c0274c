import asyncio
import fcntl
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest
from driver.cluster import FAULTS
from driver.run import run

ROOT = Path(__file__).parents[2]
PROGRAMS = ROOT / "scenarios/programs"
BINARY = Path(os.environ.get("ATOLL_BIN") or shutil.which("atoll") or ROOT / "target/debug/atoll").absolute()


def pytest_addoption(parser):
    text = "rust, python, typescript or NAME=COMMAND; may be repeated (default: the first three)"
    parser.addoption("--library", action="append", help=text)


def pytest_generate_tests(metafunc):
    if "library" in metafunc.fixturenames:
        metafunc.parametrize("library", list(chosen_libraries(metafunc.config)))


def chosen_libraries(config):
    """Returns the names of the libraries, each with its command line, which is empty for those of this repository."""
    choices = config.getoption("library") or ["rust", "python", "typescript"]
    return {name: line for name, _, line in (choice.partition("=") for choice in choices)}


@pytest.fixture(scope="session")
def commands(request):
    libraries = chosen_libraries(request.config).items()
    return {name: shlex.split(line) or request.getfixturevalue(name) for name, line in libraries}


@pytest.fixture(scope="session")
def rust():
    return [str(BINARY.parent / "examples/scenarios")]


@pytest.fixture(scope="session")
def python():
    return [sys.executable, str(PROGRAMS / "python.py")]


@pytest.fixture(scope="session")
def typescript(tmp_path_factory):
    """Installs the package's tarball outside the checkout, as a user would, and checks the program's types there."""
    package, folder = ROOT / "typescript", tmp_path_factory.mktemp("typescript")
    # Packing rebuilds the package, so two processes of pytest take turns.
    with (package / "package.json").open() as manifest:
        fcntl.flock(manifest, fcntl.LOCK_EX)
        subprocess.run(["npm", "pack", "--silent", "--pack-destination", folder], cwd=package, check=True)
    [tarball] = folder.glob("*.tgz")
    (folder / "package.json").write_text('{"type": "module", "private": true}')
    install = "npm install --silent --prefer-offline --no-audit --no-fund --ignore-scripts"
    subprocess.run([*install.split(), tarball], cwd=folder, check=True)
    shutil.copy(PROGRAMS / "typescript.ts", folder)
    tsc = [package / "node_modules/.bin/tsc", "--typeRoots", package / "node_modules/@types"]
    flags = "--noEmit --strict --noUncheckedIndexedAccess --types node --module nodenext --lib esnext"
    subprocess.run([*tsc, *flags.split(), "typescript.ts"], cwd=folder, check=True)
    return ["node", str(folder / "typescript.ts")]


@pytest.fixture(scope="session")
def run_with_fault():
    """A function that runs all scenarios of some libraries on a new cluster, and returns their errors."""

    def run_with_fault(fault, commands):
        with ExitStack() as cleanup:
            folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
            cluster = FAULTS[fault](str(BINARY), folder, cleanup)
            cluster.start()
            return asyncio.run(run(cluster, commands))

    return run_with_fault


@pytest.fixture(scope="session")
def runners(request):
    """The commands that make the contract's calls, for the chosen libraries of this repository."""
    chosen = [name for name, line in chosen_libraries(request.config).items() if not line]
    runners = {}
    if "rust" in chosen:
        runners["rust"] = [str(BINARY.parent / "examples/contract")]
    if "python" in chosen:
        runners["python"] = [sys.executable, str(PROGRAMS / "contract.py"), "atoll.blocking"]
        runners["python-asyncio"] = [sys.executable, str(PROGRAMS / "contract.py"), "atoll.aio"]
    if "typescript" in chosen:
        folder = Path(request.getfixturevalue("typescript")[1]).parent
        runners["typescript"] = ["node", shutil.copy(PROGRAMS / "contract.mjs", folder)]
    return runners


@pytest.fixture(scope="session")
def binary():
    return str(BINARY)
