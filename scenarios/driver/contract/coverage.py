"""Finds the public calls and options that neither the table nor another test covers."""

import re
import subprocess
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack

from .runner import Runner
from .table import FOLDER

ROOT = FOLDER.parents[1]
RUST_CLIENT = ("client-lite", "client")
# The client exports types of these crates, which count if they are the options of a call.
RUST_SHARED = ("api", "client-connection", "cluster")
BLOCK = re.compile(r"^(impl(?:<.*?>)?|pub struct) (?:\w+::)*(\w+)(?:<.*>)? \{\n((?s:.*?))^\}", re.M)
METHOD = re.compile(r"((?: +#\[[^\]]*\]\n)*) +pub (?:async |const )?fn (\w+)([^{]*)\{")


def uncovered(library: str, command: list[str], used: set[str]) -> set[str]:
    if library == "rust":
        files = (ROOT / "crates/client-lite/examples/contract").glob("*.rs")
        functions = [it for path in files for it in re.sub(r"(?m)^use [^;]*;", "", path.read_text()).split("\n}\n")]
        surface = set(rust_surface())
        used = {name for name in surface if any(is_used_in(it, name) for it in functions)}
    elif library == "typescript":
        script = ROOT / "scenarios/programs/surface.mjs"
        surface = set(subprocess.check_output(["node", script, command[1]], text=True).split())
    else:
        with ExitStack() as cleanup:
            surface = set(Runner(command, cleanup).library.surface())
    return surface - used


def problems(names: set[str], assigned: dict[str, str]) -> Iterator[str]:
    """Compares the names that the table leaves out with those that are assigned to files."""
    yield from (f"no case covers {it}" for it in sorted(names - set(" ".join(assigned.values()).split())))
    for path, line in assigned.items():
        words = set(re.findall(r"\w+", (ROOT / path).read_text()))
        for name in line.split():
            if name not in names:
                yield f"{name} is assigned to {path}, but a case covers it or it does not exist"
            elif re.findall(r"\w+", name)[-1] not in words:
                yield f"{name} is assigned to {path}, which does not mention it"


def assignments(library: str) -> dict[str, str]:
    return dict(tomllib.loads((FOLDER / "elsewhere.toml").read_text())[library.removesuffix("-asyncio")])


def rust_surface() -> Iterator[str]:
    """Yields the public methods, and the fields and builder methods of the types that they take as options."""
    exports = (ROOT / "crates/client-lite/src/lib.rs").read_text()
    hidden = " ".join(re.findall(r"#\[doc\(hidden\)\]\npub use [^;]*", exports))
    own = source_of(RUST_CLIENT, hidden_modules=set(re.findall(r"(\w+)[,}]", hidden)))
    options = set()
    for _, owner, body in BLOCK.findall(own):
        for attributes, name, signature in METHOD.findall(body):
            if "hidden" not in attributes and owner not in re.findall(r"\w+", hidden):
                yield f"{owner}.{name}"
                options.update(re.findall(r": &?(\w+)", signature))
    options = {it for it in options if re.search(r"(Options|Update|Limits|Spec|Message|PutOp|Increment|Schedule)$", it)}
    for kind, owner, body in BLOCK.findall(own + source_of(RUST_SHARED, hidden_modules=set())):
        if owner in options:
            member = r"pub (\w+):" if kind == "pub struct" else r"pub fn (\w+)[^{]*-> Self \{"
            yield from (f"{owner}.{it}" for it in re.findall(member, body))


def source_of(crates: tuple[str, ...], hidden_modules: set[str]) -> str:
    paths = [path for crate in crates for path in (ROOT / "crates" / crate / "src").rglob("*.rs")]
    return "".join(path.read_text() for path in paths if path.parent.name not in hidden_modules)


def is_used_in(function: str, name: str) -> bool:
    owner, member = name.split(".")
    return bool(re.search(rf"\b{owner}\b", function) and re.search(rf"[.:]{member}(\(| = )| {member}[:,] ", function))
