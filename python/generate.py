"""Writes atoll/blocking from atoll/aio, except for _run.py and _tasks.py. --check fails if a file is out of date."""

import re
import subprocess
import sys
from pathlib import Path

PACKAGE = Path(__file__).parent / "atoll"
HEADER = "# Generated from atoll/aio by generate.py. Do not edit.\n"
RULES = [
    # Type checkers need these overloads only to tell an async function from another.
    (r" *@overload\n.*\n", ""),
    (r"\b(async|await) ", ""),
    (r"__a(enter|exit|iter|next)__", r"__\1__"),
    (r"AsyncIter", "Iter"),
    (r"(Opening|MaybeAwaitable)\[(\w+)\]", r"\2"),
    (r"(Opening|MaybeAwaitable), ", ""),
    (r"The client for asyncio", "The blocking client"),
]


def convert(source: Path) -> str:
    text = source.read_text()
    for pattern, replacement in RULES:
        text = re.sub(pattern, replacement, text)
    for task in (["check", "--fix-only"], ["format"]):
        command = ["ruff", *task, "--quiet", "--no-cache", "--stdin-filename", str(source)]
        text = subprocess.check_output(command, input=text, text=True)
    return HEADER + text


def main() -> None:
    for source in sorted((PACKAGE / "aio").glob("*.py")):
        if source.name in ("_run.py", "_tasks.py"):
            continue
        target, text = PACKAGE / "blocking" / source.name, convert(source)
        if "--check" not in sys.argv:
            target.write_text(text)
        elif not target.exists() or target.read_text() != text:
            sys.exit(f"{target} is out of date: run {__file__}")


if __name__ == "__main__":
    main()
