"""The references of the libraries, each from the usual generator of its language."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from . import ROOT, WEBSITE

CRATES = ["atoll-client", "atoll-client-lite", "atoll-job", "atoll-raft"]
# TypeDoc writes this address from typedoc.json into each page. It becomes the path to the manual's list of references.
MANUAL = "https://manual.invalid/"
# The public classes are written in Python. So a stand-in for the extension saves compiling it.
PDOC = """
import runpy, sys, types

def stand_in(name):
    if name.startswith("__"):
        raise AttributeError(name)
    return type(name, (), {"__module__": "atoll._native", "__class_getitem__": classmethod(types.GenericAlias)})

sys.modules["atoll._native"] = types.ModuleType("atoll._native")
sys.modules["atoll._native"].__getattr__ = stand_in
runpy.run_module("pdoc", run_name="__main__")
"""


def write_python(folder: Path) -> None:
    options = ["--no-show-source", "--template-directory", str(WEBSITE / "pdoc"), "--output-directory", str(folder)]
    subprocess.run([sys.executable, "-B", "-c", PDOC, *options, "atoll"], cwd=ROOT / "python", check=True)


def write_typescript(folder: Path, tools: Path) -> None:
    """Needs the package's dependencies and its generated messages."""
    options = ["--readme", "none", "--disableSources", "--excludeInternal", "--logLevel", "Error"]
    options += ["--options", str(WEBSITE / "typedoc.json")]
    command = [str(tools / "node_modules/.bin/typedoc"), "src/index.ts", *options, "--out", str(folder)]
    subprocess.run(command, cwd=ROOT / "typescript", check=True)
    for page in folder.rglob("*.html"):
        home = os.path.relpath(folder / "../index.html", page.parent)
        page.write_text(page.read_text(encoding="utf-8").replace(MANUAL, home), encoding="utf-8")


def write_rust(folder: Path, target: Path) -> None:
    """Uses its own `target` folder, because rustdoc would add the internal crates of earlier runs to its search."""
    packages = [f"--package={name}" for name in CRATES]
    command = [os.environ.get("CARGO", "cargo"), "doc", "--quiet", "--locked", "--no-deps", "--lib", *packages]
    # `cargo x` sets these. The build script of `ring` reruns when they differ, and most crates follow.
    variables = {name: it for name, it in os.environ.items() if not name.startswith(("CARGO_PKG_", "CARGO_MANIFEST_"))}
    subprocess.run([*command, "--target-dir", str(target)], cwd=ROOT, env=variables, check=True)
    shutil.copytree(target / "doc", folder, ignore=shutil.ignore_patterns(".lock"))
