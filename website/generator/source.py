"""Shows the repository's source files on the site, with numbered lines, so that it needs no clone."""

import html
import posixpath
import re
from collections.abc import Iterable
from pathlib import Path

from . import ROOT

LANGUAGES = {".rs": "rust", ".py": "python", ".ts": "typescript", ".js": "javascript", ".toml": "ini"}
LANGUAGES |= {".yaml": "yaml", ".yml": "yaml", ".json": "json", ".sh": "bash", ".proto": "protobuf"}
# The styles and the highlighter of mdBook, whose file names contain a hash.
STYLES = ["highlight-*.css", "code-*.css"]
PAGE = """<!doctype html>
<html lang="en" class="source-page">
<meta charset="utf-8"><meta name="viewport" content="width=device-width, initial-scale=1">
<title>{title}</title>
{styles}
<header><a href="{home}">Atoll</a> <h1>{title}</h1></header>
{body}
<script src="{highlighter}"></script>
<script>document.querySelectorAll("pre code").forEach(it => hljs.highlightBlock(it));</script>
</html>
"""


def page_of(path: str) -> str:
    """Returns where the site shows a file or a folder. Hosts may leave out names that begin with a dot."""
    return f"source/{path.removeprefix('.')}.html"


def link(path: str, page: str) -> str:
    """Returns the address of a file or a folder, as seen from a page of the site."""
    return posixpath.relpath(page_of(path), posixpath.dirname(page) or ".")


def listing(path: str, lines: list[str], first: int, marked: int | None = None) -> str:
    """Returns lines of a file beside their numbers, as HTML of one line, which Markdown leaves alone."""

    def number(at: int) -> str:
        if marked is None:
            return f'<a id="L{at}" href="#L{at}">{at}</a>'
        return f'<span class="{"marked" if at == marked else ""}">{at}</span>'

    numbers = "".join(number(first + at) for at in range(len(lines)))
    code = "&#10;".join(html.escape(line) for line in lines)
    language = LANGUAGES.get(posixpath.splitext(path)[1], "plaintext")
    return (
        f'<div class="listing"><div><div class="numbers">{numbers}</div>'
        f'<pre><code class="language-{language}">{code}</code></pre></div></div>'
    )


def write_file(path: str, site: Path) -> None:
    lines = (ROOT / path).read_text(encoding="utf-8", errors="replace").splitlines()
    write_page(path, listing(path, lines, 1), site)


def write_folder(path: str, files: Iterable[str], site: Path) -> None:
    """Writes a page that lists the files of a folder with their summaries, and the pages of those files."""
    rows = []
    for file in sorted(files, key=lambda it: (posixpath.basename(it) not in ("lib.rs", "mod.rs"), it)):
        write_file(file, site)
        name = html.escape(posixpath.relpath(file, path))
        rows.append(f'<dt><a href="{html.escape(link(file, page_of(path)))}">{name}</a><dd>{summary(file)}')
    write_page(path, f"<dl>{''.join(rows)}</dl>", site)


def summary(path: str) -> str:
    """Returns the first paragraph of the comment that a file begins with, as HTML."""
    comment = re.match(r"(?://!? .*\n)+|(?:# .*\n)+|", (ROOT / path).read_text(encoding="utf-8", errors="replace"))
    text = " ".join(line.partition(" ")[2] for line in (comment[0] if comment else "").splitlines())
    return re.sub(r"\[?`([^`]*)`]?", r"<code>\1</code>", html.escape(text))


def write_page(path: str, body: str, site: Path) -> None:
    page = site / page_of(path)
    home = "../" * page_of(path).count("/")

    def asset(pattern: str) -> str:
        [file] = site.glob(pattern)
        return home + file.name

    styles = "".join(f'<link rel="stylesheet" href="{asset(pattern)}">' for pattern in STYLES)
    text = PAGE.format(
        title=html.escape(path), styles=styles, home=f"{home}index.html", body=body, highlighter=asset("highlight-*.js")
    )
    page.parent.mkdir(parents=True, exist_ok=True)
    page.write_text(text, encoding="utf-8")
