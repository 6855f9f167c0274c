"""Tries the timelines of the tours in Chromium."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from chromium import CONTROL, LEFT, RIGHT, Browser
from generator import timelines

# The scenes of each tour.
TIMELINES = {
    "raft": ["election", "figure-8"],
    "consistency": ["stale-read"],
    "quorums": ["read-repair"],
    "conflicts": ["conflict"],
    "primary-backup": ["failover"],
    "transactions": ["two-phase-commit"],
    "locks": ["fenced-lock"],
    "partitioning": ["shard-move"],
    "mapreduce": ["lost-map-task"],
}
TOURS = {scene: tour for tour, scenes in TIMELINES.items() for scene in scenes}
GREEN, BLUE, AMBER = "rgba(47, 179, 87, 0.6)", "rgba(116, 169, 224, 0.4)", "rgba(242, 176, 30, 0.6)"
RED, VIOLET, GREY = "rgba(224, 49, 49, 0.4)", "rgba(164, 123, 224, 0.4)", "rgba(136, 136, 136, 0.267)"
# What a reader must see for each role. This repeats the generator and its styles on purpose.
BANDS = {
    **dict.fromkeys(["leader", "primary", "coordinator", "holder"], GREEN),
    **dict.fromkeys(["follower", "backup", "replica", "worker"], BLUE),
    **dict.fromkeys(["candidate", "learner"], AMBER),
    **dict.fromkeys(["cut off", "paused"], RED),
    "client": VIOLET,
    "stopped": GREY,
}
# Reads the current step as a reader does: a shape belongs to the button above it and to the name beside it.
READ_STEP = """(run => {
    const all = (selector) => [...run.querySelectorAll(selector)].filter(it => it.checkVisibility());
    const box = (it) => it.getBoundingClientRect();
    const button = box(all('.step-buttons .current')[0]);
    const isInStep = (it) => Math.abs(box(it).x + box(it).width / 2 - button.x - button.width / 2) < button.width / 2;
    const nameAt = (y) => all('.names span').find(it => Math.abs(box(it).y + box(it).height / 2 - y) < 9)?.textContent;
    const top = box(all('svg')[0]).y;
    return {
        bands: all('.band').filter(it => isInStep(it) && box(it).height > 2)
            .map(it => [nameAt(box(it).y + box(it).height / 2), getComputedStyle(it).fill]),
        labels: all('.role').map(it =>
            [it.previousSibling.textContent, it.textContent, getComputedStyle(it).backgroundColor]),
        arrows: all('g line').filter(isInStep).map(it => {
            const [start, end] = [it.y1.baseVal.value, it.y2.baseVal.value];
            const isLost = getComputedStyle(it).strokeDasharray !== 'none';
            // A lost message ends half a row before its receiver.
            const rest = isLost ? Math.sign(end - start) * 17 : 0;
            return [nameAt(top + start), nameAt(top + end + rest), isLost];
        }),
        logs: all('.states > b').map(it => [...it.nextSibling.nextSibling.querySelectorAll('.entry')].map(entry =>
            [entry.textContent.trim(), getComputedStyle(entry).backgroundColor !== 'rgba(0, 0, 0, 0)'])),
    };
})"""


class Timeline:
    """A timeline that is open in the browser, and the runs from which it was drawn."""

    def __init__(self, browser: Browser, site: Path, scene: str) -> None:
        self.browser = browser
        self.scene = json.loads((site.parent / f"scenes/{scene}.json").read_text(encoding="utf-8"))
        self.figure = f"#timeline-{scene}"
        self.run = f"{self.figure} .run:not([hidden])"
        browser.open(site / f"docs/concepts/{TOURS[scene]}.html")

    def shown(self, selector: str) -> list[str]:
        parts = f"[...document.querySelectorAll('{self.figure} {selector}')]"
        return self.browser.evaluate(f"{parts}.filter(it => it.checkVisibility()).map(it => it.textContent)")

    def step(self) -> int:
        [caption] = self.shown(".caption")
        return int(caption.split()[1])

    def go_to(self, step: int) -> None:
        self.browser.evaluate(f"document.querySelector('{self.run} .step-buttons :nth-child({step})').click()")

    def switch(self) -> None:
        self.browser.click(f"{self.figure} .switch")

    def each_step(self) -> Iterator[Any]:
        """Shows the steps of both runs in turn, and yields each as the simulator wrote it."""
        for run in ["with", "without"]:
            for number, step in enumerate(self.scene[run]["steps"], 1):
                self.go_to(number)
                yield step
            self.switch()


@pytest.fixture(autouse=True)
def forget_positions(browser: Browser) -> Iterator[None]:
    yield
    browser.evaluate("location.protocol === 'file:' && sessionStorage.clear()")


def test_every_scene_is_tested(site: Path) -> None:
    assert {file.stem for file in site.parent.glob("scenes/*.json")} == set(TOURS)


@pytest.mark.parametrize("scene", TOURS)
def test_timeline_steps_through_both_runs(browser: Browser, site: Path, scene: str) -> None:
    timeline = Timeline(browser, site, scene)
    for verdict in [".verdict.passed", ".verdict.failed"]:
        assert len(timeline.shown(".verdict")) == len(timeline.shown(verdict)) == 1
        count = len(timeline.shown(".step-buttons button"))
        assert count >= 3
        browser.click(f"{timeline.run} .step-buttons button")
        for step in range(1, count + 1):
            [caption] = timeline.shown(".caption")
            assert caption.startswith(f"Step {step} of {count}.")
            browser.click(f"{timeline.run} .next")
        timeline.switch()

    [line] = timeline.shown(".listing .marked")
    browser.click(f"{timeline.figure} .origin a")
    assert browser.wait_for("document.querySelector('.source-page :target')?.textContent") == line


@pytest.mark.parametrize("scene", TOURS)
def test_picture_shows_the_roles_messages_and_logs_of_the_run(browser: Browser, site: Path, scene: str) -> None:
    timeline = Timeline(browser, site, scene)
    for step in timeline.each_step():
        states = zip(timeline.scene["participants"], step["states"], strict=True)
        roles = [(name, state["role"]) for name, state in states if state["role"]]
        logs = [state["log"] for state in step["states"]]
        assert browser.evaluate(f"{READ_STEP}(document.querySelector('{timeline.run}'))") == {
            "bands": [[name, BANDS[role]] for name, role in roles],
            "labels": [[name, role, BANDS[role]] for name, role in roles],
            "arrows": [[it["from"], it["to"], it["lost"]] for it in step["messages"]],
            "logs": [[[f"t{it['term']} {it['text']}".strip(), it["committed"]] for it in log] for log in logs],
        }, step["caption"]


def test_role_without_a_colour_stops_the_build() -> None:
    with pytest.raises(ValueError, match="`witness` has no colour"):
        timelines.colour("witness")


@pytest.mark.parametrize("scene", TOURS)
def test_arrow_keys_step_after_a_click_on_the_chart(browser: Browser, site: Path, scene: str) -> None:
    timeline = Timeline(browser, site, scene)
    browser.click(f"{timeline.run} svg g:nth-of-type(2)")
    assert timeline.step() == 2
    for keys, step in [([RIGHT], 3), ([LEFT], 2), ([CONTROL, RIGHT], 2), ([LEFT], 1), ([LEFT], 1)]:
        browser.press(*keys)
        assert timeline.step() == step


def test_timeline_keeps_its_step_and_switch_during_a_visit_to_the_code(browser: Browser, site: Path) -> None:
    timeline = Timeline(browser, site, "figure-8")
    timeline.switch()
    timeline.go_to(4)
    browser.click(f"{timeline.figure} .origin a")
    browser.wait_for("document.querySelector('.source-page') !== null")
    browser.post("/back")
    assert timeline.step() == 4
    assert timeline.shown(".switch :checked") and timeline.shown(".verdict.failed")

    neighbour = Timeline(browser, site, "election")
    assert neighbour.step() == 1
    assert neighbour.shown(".verdict.passed")


def test_list_of_tours_links_to_each_timeline(browser: Browser, site: Path) -> None:
    browser.open(site / "docs/concepts/index.html")
    links = browser.evaluate("""[...document.querySelectorAll('main a[href*="#timeline-"]')].map(it => it.href)""")
    folder = (site / "docs/concepts").as_uri()
    assert sorted(links) == sorted(f"{folder}/{tour}.html#timeline-{scene}" for scene, tour in TOURS.items())


@pytest.mark.parametrize("scene", TOURS)
def test_first_screen_of_a_tour_links_to_its_timeline(browser: Browser, site: Path, scene: str) -> None:
    timeline = Timeline(browser, site, scene)
    link = f'main a[href="{timeline.figure}"]'
    assert browser.is_on_screen(link)
    browser.click(link)
    assert browser.is_on_screen(f"{timeline.figure} figcaption")


def test_section_on_figure_8_begins_with_its_timeline(browser: Browser, site: Path) -> None:
    browser.open(site / "docs/concepts/raft.html", "#figure-8-a-majority-is-not-always-enough")
    assert browser.is_on_screen("#timeline-figure-8 .run:not([hidden]) svg")


def term(step: Any) -> int:
    """The latest term that a node has reached. It only grows, unless the scene goes back in time."""
    terms = re.findall(r"\bterm (\d+)", " ".join(state["text"] for state in step["states"]))
    return max(map(int, terms), default=0)


@pytest.mark.parametrize("scene", TOURS)
def test_chart_is_cut_where_its_run_goes_back_in_time(browser: Browser, site: Path, scene: str) -> None:
    timeline = Timeline(browser, site, scene)
    for run in ["with", "without"]:
        terms = [term(step) for step in timeline.scene[run]["steps"]]
        returns = [at for at in range(1, len(terms)) if terms[at] < terms[at - 1]]
        columns, cuts = (
            browser.evaluate(
                f"[...document.querySelectorAll('{timeline.run} {it}')].map(it => it.getBoundingClientRect().x)"
            )
            for it in [".column", ".ending"]
        )
        assert cuts == pytest.approx([columns[at] for at in returns], abs=1)
        if (scene, run) == ("figure-8", "with"):
            assert returns == [6]
            assert timeline.shown(".ending") == ["Another ending, after step 4"]
        timeline.switch()


def test_figure_8_says_how_followers_learn_of_a_commit(browser: Browser, site: Path) -> None:
    timeline = Timeline(browser, site, "figure-8")
    notes = {}
    for step in range(1, 9):
        timeline.go_to(step)
        notes |= {step: note.partition(". ")[0] for note in timeline.shown(".commits")}
    assert notes == {
        1: "The leader has told node 2, node 3, node 4 and node 5 that entry 1 is committed",
        6: "The leader has told node 2, node 3 and node 4 that entry 3 is committed",
        7: "The leader has told node 2 and node 3 that entry 3 is committed",
    }
