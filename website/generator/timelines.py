"""Draws the simulator's scenes, where a page has the comment `<!-- timeline: NAME -->`.

The example `scenes` of the simulator writes each scene as JSON. The HTML has all steps of both runs, and
`timeline.js` shows one of them at a time.
"""

import json
import posixpath
import re
import shutil
import subprocess
import textwrap
from html import escape
from pathlib import Path
from typing import TypedDict

from . import ROOT, markdown, pages, source

MARKER = re.compile(r"^<!-- timeline: (?P<name>[a-z0-9-]+) -->$", re.MULTILINE)
LIST_MARKER = "<!-- list of timelines -->"
RUNS = "<!-- the runs of {name} -->"
# A scene begins the caption like this when it has gone back to an earlier step.
OTHER_ENDING = re.compile(r"Here is another ending, without steps? (?P<first>\d+)")
ROW_PIXELS = 34
BAND_PIXELS = 12
# The roles of each colour in timeline.css.
COLOURS = {
    "leads": ["leader", "primary", "coordinator", "holder"],
    "follows": ["follower", "backup", "replica", "worker"],
    "joins": ["candidate", "learner"],
    "unreachable": ["cut off", "paused"],
    "client": ["client"],
    "stopped": ["stopped"],
}
LEGEND = (
    '<p class="legend">A box is a log entry with its term and command: t2 means term 2. Each leader begins with an '
    "entry that has no command. A box is filled if its node knows that the entry is committed.</p>"
)
COMMIT_INDEX = "Its appends and heartbeats carry that number. Routine heartbeats are not drawn."

Message = TypedDict("Message", {"from": str, "to": str, "text": str, "lost": bool})


class Entry(TypedDict):
    term: int
    text: str
    committed: bool


class State(TypedDict):
    role: str
    text: str
    log: list[Entry]


class Step(TypedDict):
    caption: str
    messages: list[Message]
    states: list[State]


class Run(TypedDict):
    steps: list[Step]
    passed: bool
    verdict: str


class Code(TypedDict):
    """An excerpt. The texts find its first line, its last line, and the line that decides."""

    path: str
    first: str
    last: str
    decides: str


Scene = TypedDict(
    "Scene",
    {"name": str, "title": str, "safeguard": str, "code": Code, "participants": list[str], "with": Run, "without": Run},
)


def run(program: Path, folder: Path) -> dict[str, Scene]:
    """Runs the scenes, and returns them by their names. The program fails if a caption is not true.

    The runs replace the contents of the folder. The tests compare the charts with them.
    """
    if folder.exists():
        shutil.rmtree(folder)
    subprocess.run([program, folder], check=True)
    return {file.stem: json.loads(file.read_text(encoding="utf-8")) for file in folder.glob("*.json")}


def insert(text: str, page: str, manual: dict[str, str], scenes: dict[str, Scene]) -> str:
    """Replaces the markers in the Markdown of a page by figures that have only a title and a safeguard.

    The page also gets links to them, below its title.
    """
    if LIST_MARKER in text:
        text = text.replace(LIST_MARKER, list_all(page, manual, scenes))
    if links := [link(scenes[name], "") for name in MARKER.findall(text)]:
        label = "Timeline" if len(links) == 1 else "Timelines"
        text = text.replace("\n", f"\n\n{label} on this page: {'; '.join(links)}.\n", 1)
    return MARKER.sub(lambda marker: figure(scenes[marker["name"]]), text)


def list_all(page: str, manual: dict[str, str], scenes: dict[str, Scene]) -> str:
    """Returns the table that replaces `LIST_MARKER`. It has the timelines of the tours that the page links to."""
    rows = []
    for tour in dict.fromkeys(pages.linked_pages(page, manual[page])):
        title = manual[tour].partition("\n")[0].removeprefix("# ")
        path = posixpath.relpath(pages.site_path(tour), posixpath.dirname(page))
        rows += [[link(scenes[name], path), title] for name in MARKER.findall(manual[tour])]
    return markdown.table(["timeline", "tour"], rows)


def link(scene: Scene, path: str) -> str:
    return f"[{markdown.escaped(scene['title'])}]({path}#timeline-{scene['name']})"


def figure(scene: Scene) -> str:
    name = scene["name"]
    return (
        f'<figure class="timeline" id="timeline-{name}"><figcaption>{escape(scene["title"])}</figcaption> '
        f'<p class="safeguard"><b>Safeguard:</b> {escape(scene["safeguard"])}</p>{RUNS.format(name=name)}</figure>'
    )


def draw(site: Path, manual: dict[str, str], scenes: dict[str, Scene]) -> None:
    """Fills the figures after mdBook has built the site, so that its search does not quote their controls."""
    for page, text in manual.items():
        for name in MARKER.findall(text):
            file = (site / pages.site_path(page)).with_suffix(".html")
            before, after = file.read_text(encoding="utf-8").split(RUNS.format(name=name))
            file.write_text(before + runs_html(scenes[name], page) + after, encoding="utf-8")


def runs_html(scene: Scene, page: str) -> str:
    name, participants = scene["name"], scene["participants"]
    return (
        '<label class="switch" hidden><input type="checkbox" role="switch" autocomplete="off"> '
        "Remove the safeguard</label>"
        f"{run_html(scene['with'], participants, f'{name}-with', 'This run, with the safeguard')}"
        f"{run_html(scene['without'], participants, f'{name}-without', 'This run, without the safeguard')}"
        f"{excerpt(scene['code'], page)}"
    )


def run_html(run: Run, participants: list[str], name: str, title: str) -> str:
    count = len(run["steps"])
    buttons = "".join(f'<button aria-label="Step {at}">{at}</button>' for at in range(1, count + 1))
    names = "".join(f"<span>{escape(it)}</span>" for it in participants)
    steps = "".join(step_html(run["steps"], at, participants) for at in range(count))
    outcome = "passed" if run["passed"] else "failed"
    return (
        f'<div class="run"><div class="chart"><div class="step-buttons">{buttons}</div>'
        f'<div class="names">{names}</div>{chart(run["steps"], participants, name)}{endings(run["steps"])}</div>'
        '<div class="stepper" hidden><button class="back">Back</button> <button class="next">Next</button></div>'
        f'<div class="steps" aria-live="polite">{steps}</div>'
        f'<p class="verdict {outcome}"><b>{title}:</b> {escape(run["verdict"])}</p></div>'
    )


def previous(steps: list[Step], at: int) -> int:
    """Returns the index of the step that a step continues, or -1 for the first."""
    ending = OTHER_ENDING.match(steps[at]["caption"])
    return int(ending["first"]) - 2 if ending else at - 1


def endings(steps: list[Step]) -> str:
    """Cuts the chart before a step that goes back in time, and says below the cut where the step continues."""
    cuts = "".join(
        f'<p class="ending" style="left: {at * 100 / len(steps):.2f}%">'
        f"<span>Another ending, after step {previous(steps, at) + 1}</span></p>"
        for at in range(len(steps))
        if previous(steps, at) != at - 1
    )
    return f'<div class="endings">{cuts}</div>' if cuts else ""


def chart(steps: list[Step], participants: list[str], name: str) -> str:
    """Time runs from left to right. Each participant has a row in the colours of its roles; messages are arrows."""
    width = 100 / len(steps)
    middles = {it: ROW_PIXELS * at + ROW_PIXELS // 2 for at, it in enumerate(participants)}
    columns = []
    for at, step in enumerate(steps):
        across = f'x="{at * width:.2f}%" width="{width:.2f}%"'
        shapes = [f'<rect class="column" {across} height="100%"/>']
        for middle, state in zip(middles.values(), step["states"], strict=True):
            shapes.append(band(state, across, middle))
        gap = width / (len(step["messages"]) + 1)
        for place, message in enumerate(step["messages"]):
            left = at * width + gap * (place + 0.6)
            shapes.append(arrow(message, left, left + gap * 0.8, middles, name))
        columns.append(f"<g>{''.join(shapes)}</g>")
    heads = (
        f'<marker id="{name}-arrives" viewBox="0 0 8 8" refX="8" refY="4" markerWidth="6" markerHeight="6" '
        'orient="auto"><path d="M0 1L8 4L0 7z"/></marker>'
        f'<marker id="{name}-lost" viewBox="0 0 8 8" refX="4" refY="4" markerWidth="7" markerHeight="7">'
        '<path class="cross" d="M1 1L7 7M7 1L1 7"/></marker>'
    )
    return f'<svg aria-hidden="true" height="{ROW_PIXELS * len(participants)}">{heads}{"".join(columns)}</svg>'


def band(state: State, across: str, middle: int) -> str:
    """A participant without a role, such as a node that has no copy, gets only a thin line."""
    if not state["role"]:
        return f'<rect class="band" {across} y="{middle}" height="1"/>'
    top = middle - BAND_PIXELS // 2
    return f'<rect class="band {colour(state["role"])}" {across} y="{top}" height="{BAND_PIXELS}"/>'


def arrow(message: Message, left: float, right: float, middles: dict[str, int], name: str) -> str:
    """A lost message ends before the row of its receiver."""
    start, end = middles[message["from"]], middles[message["to"]]
    short = ROW_PIXELS // 2 if message["lost"] else BAND_PIXELS // 2
    end += short if end < start else -short
    fate = "lost" if message["lost"] else "arrives"
    ends = f'x1="{left:.2f}%" y1="{start}" x2="{right:.2f}%" y2="{end}"'
    return f'<line class="{fate}" {ends} marker-end="url(#{name}-{fate})"/>'


def step_html(steps: list[Step], at: int, participants: list[str]) -> str:
    step = steps[at]
    states = "".join(state_html(name, state) for name, state in zip(participants, step["states"], strict=True))
    has_logs = any(state["log"] for state in step["states"])
    messages = "".join(
        f"<li><b>{escape(it['from'])} → {escape(it['to'])}</b> {escape(it['text'])}"
        f"{' <em>(lost)</em>' if it['lost'] else ''}</li>"
        for it in step["messages"]
    )
    return (
        f'<div class="step"><p class="caption"><b>Step {at + 1} of {len(steps)}.</b> {escape(step["caption"])}</p>'
        f'<div class="details"><div><div class="states">{states}</div>{LEGEND if has_logs else ""}</div>'
        f"<div><ol>{messages}</ol>{commit_notes(steps, at, participants)}</div></div></div>"
    )


def commit_notes(steps: list[Step], at: int, participants: list[str]) -> str:
    """Says why a follower's entries become committed in a step. The messages of a scene don't show that."""
    before = previous(steps, at)
    told: dict[int, list[str]] = {}
    for row, state in enumerate(steps[at]["states"]):
        known = commit_index(steps[before]["states"][row]) if before >= 0 else 0
        if state["role"] == "follower" and commit_index(state) > known:
            told.setdefault(commit_index(state), []).append(participants[row])
    if not told:
        return ""
    notes = " ".join(
        f"The leader has told {enumeration(names)} that entry {index} is committed." for index, names in told.items()
    )
    return f'<p class="commits">{escape(notes)} {COMMIT_INDEX}</p>'


def commit_index(state: State) -> int:
    return sum(entry["committed"] for entry in state["log"])


def enumeration(names: list[str]) -> str:
    *others, last = names
    return f"{', '.join(others)} and {last}" if others else last


def state_html(name: str, state: State) -> str:
    log = " ".join(entry_html(entry) for entry in state["log"])
    role = state["role"]
    label = f'<span class="role {colour(role)}">{escape(role)}</span>' if role else "<span></span>"
    return f"<b>{escape(name)}</b>{label}<span>{log} {escape(state['text'])}</span>"


def entry_html(entry: Entry) -> str:
    classes = f"entry term-{entry['term'] % 5}" + (" committed" if entry["committed"] else "")
    return f'<span class="{classes}">t{entry["term"]} {escape(entry["text"])}</span>'


def colour(role: str) -> str:
    """There is no default, because it would draw a new role as one of the others."""
    for name, roles in COLOURS.items():
        if role in roles:
            return name
    raise ValueError(f"the role `{role}` has no colour in the timelines")


def excerpt(code: Code, page: str) -> str:
    """Takes the lines from the source, so that the page can't show code that the product no longer has."""
    path = code["path"]
    lines = (ROOT / path).read_text(encoding="utf-8").splitlines()

    def find(text: str, start: int, end: int) -> int:
        for at in range(start, end):
            if text in lines[at]:
                return at
        raise ValueError(f"{path} has no line with `{text}` for a timeline of {page}")

    first = find(code["first"], 0, len(lines))
    last = find(code["last"], first + 1, len(lines))
    decides = find(code["decides"], first, last + 1) + 1
    shown = textwrap.dedent("\n".join(lines[first : last + 1])).splitlines()
    switch = " <code>injected_bug!</code> is always false in a server." if "injected_bug!" in "".join(shown) else ""
    return (
        f'<p class="origin">Line {decides} of <a href="{source.link(path, page)}#L{decides}">{escape(path)}</a> '
        f"decides.{switch}</p>{source.listing(path, shown, first + 1, decides)}"
    )
