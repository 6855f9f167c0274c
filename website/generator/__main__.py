"""Writes the site to FOLDER/site, and fails if one of its links is broken."""

import argparse
import json
import shutil
import subprocess
import sys
from pathlib import Path

from . import WEBSITE, cli, contents, grpc, libraries, links, openapi, pages, schema, source, timelines

REFERENCES = """# References

These references are generated from the source of Atoll {version}. The search of this site covers the command
line and gRPC. The reference of each library has its own search.

| for | reference | introduction |
|---|---|---|
| the command line | [commands and flags](cli/index.md) | [command line](../docs/cli.md) |
| Rust | {rust} | [Rust client](../docs/rust-client.md) |
| Python | [`atoll`](python/atoll.html), [`atoll.aio`](python/atoll/aio.html) | [Python](../docs/python.md) |
| TypeScript | [`atoll-client`](typescript/index.html) | [TypeScript](../docs/typescript.md) |
| gRPC | [services and messages](grpc/index.md) | [gRPC](../docs/grpc.md) |
| JSON over HTTP | [OpenAPI description](openapi.json) | [JSON](../docs/json.md) |
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="the program atoll, whose help becomes a reference")
    parser.add_argument("scenes", type=Path, help="the simulator's example that runs the scenes of the timelines")
    parser.add_argument("tools", type=Path, help="the folder that install.sh has filled")
    parser.add_argument("folder", type=Path)
    args = parser.parse_args()
    folder, tools = args.folder.resolve(), args.tools.resolve()
    book, site = folder / "book", folder / "site"
    manual, scenes = pages.read(), timelines.run(args.scenes, folder / "scenes")
    write_book(book, args.binary, manual, scenes)
    subprocess.run([tools / "conda/bin/mdbook", "build", book, "--dest-dir", site], check=True)
    stop_marking_stop_words(site)
    timelines.draw(site, manual, scenes)
    pages.write_linked_sources(manual, site)
    for scene in scenes.values():
        source.write_file(scene["code"]["path"], site)
    libraries.write_python(site / "reference/python")
    libraries.write_typescript(site / "reference/typescript", tools)
    libraries.write_rust(site / "reference/rust", folder / "cargo")
    if broken := links.broken(site):
        sys.exit("\n".join(broken))
    print(f"the site begins at {site / 'index.html'}")


def write_book(book: Path, binary: Path, manual: dict[str, str], scenes: dict[str, timelines.Scene]) -> None:
    """Replaces the folder by the input of mdBook."""
    if book.exists():
        shutil.rmtree(book)
    folder = book / "src"
    folder.mkdir(parents=True)
    for name in ["book.toml", "site.css", "code.css", "timeline.css", "ranking.js", "timeline.js"]:
        shutil.copy(WEBSITE / name, book)

    version = subprocess.check_output([binary, "--version"], text=True).split()[-1]
    api = schema.load()
    rust = ", ".join(f"[`{it}`](rust/{it.replace('-', '_')}/index.html)" for it in libraries.CRATES)
    references = {"reference/index.md": REFERENCES.format(version=version, rust=rust)}
    references |= cli.pages(binary) | grpc.pages(api)
    files = dict(references)
    for path in manual:
        files[pages.site_path(path)] = timelines.insert(pages.convert(path, manual, folder), path, manual, scenes)
    files["SUMMARY.md"] = contents.summary(manual, references)
    files["reference/openapi.json"] = json.dumps(openapi.describe(api, version), indent=1)
    for path, text in files.items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_text(text, encoding="utf-8")


def stop_marking_stop_words(site: Path) -> None:
    """The search ignores words such as "a", but mdBook would mark them in the results and on the page."""
    [path] = site.glob("searcher*.js")
    script, words = path.read_text(encoding="utf-8"), "const searchterms = searchterm.split(' ')"
    assert words in script, "mdBook's search has changed"
    known = f"{words}.filter(it => elasticlunr.stopWordFilter(it.toLowerCase()))"
    path.write_text(script.replace(words, known), encoding="utf-8")


main()
