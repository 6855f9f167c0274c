"""Tries the timelines of the tours in Chromium."""

from pathlib import Path

import pytest
from chromium import Browser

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


@pytest.mark.parametrize(("tour", "scene"), [(tour, scene) for tour in TIMELINES for scene in TIMELINES[tour]])
def test_timeline_steps_through_both_runs(browser: Browser, site: Path, tour: str, scene: str) -> None:
    browser.open(site / f"docs/concepts/{tour}.html")
    timeline, run = f"#timeline-{scene}", f"#timeline-{scene} .run:not([hidden])"

    def shown(selector: str) -> list[str]:
        parts = f"[...document.querySelectorAll('{timeline} {selector}')]"
        return browser.evaluate(f"{parts}.filter(it => it.checkVisibility()).map(it => it.textContent)")

    for verdict in [".verdict.passed", ".verdict.failed"]:
        assert len(shown(".verdict")) == len(shown(verdict)) == 1
        count = len(shown(".step-buttons button"))
        assert count >= 3
        browser.click(f"{run} .step-buttons button")
        for step in range(1, count + 1):
            [caption] = shown(".caption")
            assert caption.startswith(f"Step {step} of {count}.")
            browser.click(f"{run} .next")
        browser.click(f"{timeline} .switch")

    [line] = shown(".listing .marked")
    browser.click(f"{timeline} .origin a")
    assert browser.wait_for("document.querySelector('.source-page :target')?.textContent") == line
