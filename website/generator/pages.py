"""Reads the repository's Markdown, and adapts its links to the site.

A page keeps its path, except that README.md becomes index.md. A link to a source file leads to a page of `source`.
"""

import posixpath
import re
import shutil
import subprocess
from pathlib import Path

from . import ROOT, source

# Code comes first, so that a link inside it is skipped.
LINK = re.compile(r"^ *```.*?^ *```$|`[^`\n]*`|\]\((?P<target>[^)#:\s]+)(?P<anchor>#[^)\s]*)?\)", re.M | re.S)
PICTURES = (".png", ".svg")
# The generated reference that belongs to a page.
REFERENCES = {
    "docs/cli.md": "[reference of all commands and flags](../reference/cli/index.md)",
    "docs/grpc.md": "[reference of all services and messages](../reference/grpc/index.md)",
    "docs/json.md": "[description of all routes in OpenAPI](../reference/openapi.json)",
    "docs/python.md": "[reference of all classes and methods](../reference/python/atoll.html)",
    "docs/rust-client.md": "[reference of all types and methods](../reference/rust/atoll_client/index.html)",
    "docs/typescript.md": "[reference of all types and methods](../reference/typescript/index.html)",
}


def read() -> dict[str, str]:
    """Returns the text of each page by its path: all of docs/, and the Markdown that those pages link to."""
    pages: dict[str, str] = {}
    waiting = ["README.md", *(path for path in files_in("docs") if path.endswith(".md"))]
    for path in waiting:
        if path not in pages:
            pages[path] = (ROOT / path).read_text(encoding="utf-8")
            waiting += linked_pages(path, pages[path])
    return pages


def linked_pages(path: str, text: str) -> list[str]:
    """Returns the paths of the pages that a text of the page `path` links to, in their order."""
    return [target for target in targets(path, text) if target.endswith(".md")]


def site_path(path: str) -> str:
    return re.sub(r"(^|/)README\.md$", r"\1index.md", path)


def convert(path: str, pages: dict[str, str], folder: Path) -> str:
    """Returns a page for mdBook, and copies its pictures into the folder."""

    def adapt(link: re.Match[str]) -> str:
        if not link["target"]:
            return link[0]
        target = resolve(path, link["target"])
        if target in pages:
            target = site_path(target)
        elif target.endswith(PICTURES):
            (folder / target).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(ROOT / target, folder / target)
        else:
            target = source.page_of(target)
        return f"]({posixpath.relpath(target, posixpath.dirname(path) or '.')}{link['anchor'] or ''})"

    text = LINK.sub(adapt, pages[path])
    if path in REFERENCES:
        text = text.replace("\n## ", f"\nThis site also has a {REFERENCES[path]}.\n\n## ", 1)
    return text


def write_linked_sources(pages: dict[str, str], site: Path) -> None:
    """Adds the other files and the folders that the pages link to."""
    for target in {target for path, text in pages.items() for target in targets(path, text)}:
        if (ROOT / target).is_dir():
            source.write_folder(target, files_in(target), site)
        elif target not in pages and not target.endswith(PICTURES):
            source.write_file(target, site)


def targets(path: str, text: str) -> list[str]:
    return [resolve(path, link["target"]) for link in LINK.finditer(text) if link["target"]]


def resolve(page: str, target: str) -> str:
    return posixpath.normpath(posixpath.join(posixpath.dirname(page), target))


def files_in(folder: str) -> list[str]:
    """Returns the files that git tracks, and the new ones that it does not ignore."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", folder]
    paths = subprocess.check_output(command, cwd=ROOT, text=True).split("\0")
    return sorted(path for path in paths if (ROOT / path).is_file())
