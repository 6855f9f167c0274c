"""Reads the cases, and compares results with what they expect."""

import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

FOLDER = Path(__file__).parents[2] / "contract"
LANGUAGES = r"(?:\[((?:rust|python|asyncio|typescript| )+)\] )?"
STEP = re.compile(rf"{LANGUAGES}(?:(\w+) = )?(.+?)(?: +(->|~>|!!) (.+))?")


@dataclass
class Step:
    languages: str | None
    variable: str | None
    expression: str
    arrow: str | None
    expected: str


@dataclass
class Case:
    title: str
    languages: str | None
    steps: list[Step] = field(default_factory=list)
    needs_one_layout: bool = False

    @property
    def has_faults(self) -> bool:
        return any(step.expression.startswith("net.") for step in self.steps)


@dataclass
class JobId:
    """Matches the whole id of the job at an offset, such as `dead:1`, in any stream."""

    offset: str


def applies(part: Case | Step, library: str) -> bool:
    return part.languages is None or any(it in part.languages.split() for it in library.split("-"))


def load() -> list[Case]:
    cases: list[Case] = []
    # A login stays required, so its case comes last.
    for path in sorted(FOLDER.glob("*.cases"), key=lambda it: (it.stem == "users", it)):
        for line in re.sub(r"\n +", " ", path.read_text()).splitlines():
            if heading := re.fullmatch(rf"== {LANGUAGES}(.+)", line):
                cases.append(Case(f"{path.stem}: {heading[2]}", heading[1]))
            elif line == "in one layout":
                cases[-1].needs_one_layout = True
            elif not line.startswith("#") and (step := STEP.fullmatch(line)):
                cases[-1].steps.append(Step(*step.groups()))
    return cases


def matches(found: Any, expected: Any) -> bool:
    """A record may have more fields than expected, and `...` stands for any value."""
    if isinstance(expected, dict):
        return isinstance(found, dict) and all(it in found and matches(found[it], expected[it]) for it in expected)
    if isinstance(expected, JobId):
        return isinstance(found, str) and bool(re.fullmatch(expected.offset + "@[0-9a-f]{16}", found))
    if isinstance(expected, list):
        return isinstance(found, list) and len(found) == len(expected) and all(map(matches, found, expected))
    return expected is ... or (found == expected and isinstance(found, bool) == isinstance(expected, bool))
