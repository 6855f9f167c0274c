"""Opens the site from its folder in Chromium, without a network."""

import json
import os
import re
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

TIMEOUT_SECONDS = 120
PHONE = {"width": 375, "height": 700, "deviceScaleFactor": 1, "mobile": False}
# A question, and the page or section that must be among the first results.
QUESTIONS = {
    "how do I back up a cluster": "docs/backup.html",
    "restore after losing a majority": "docs/backup.html#after-losing-a-majority",
    "add a node": "docs/operations.html#add-a-node",
    "replace a dead server": "docs/operations.html#remove-or-replace-a-node",
    "how large can a value be": "docs/cli.html#how-large-a-key-or-a-value-can-be",
    "the disk is full": "docs/operations.html#full-disk",
    "erase a secret": "docs/operations.html#erase-a-value",
    "undo a wrong delete": "docs/undo.html",
    "turn on TLS": "docs/security.html",
    "upgrade a cluster": "docs/versions.html#upgrading-a-cluster",
    "let a key expire": "docs/ttl.html",
    "run a recurring job with cron": "docs/managing-jobs.html#schedules",
    "why did my job fail": "docs/managing-jobs.html#why-did-a-job-fail",
    "rate limit for workers": "docs/managing-jobs.html#limits-of-a-consumer",
    "deploy on Kubernetes": "docs/install.html#kubernetes",
    "connect from Go": "docs/grpc.html#connect-from-go",
    "list all keys with a prefix": "docs/cli.html#list-all-keys-with-a-prefix",
    "ACID": "docs/concepts/transactions.html",
    "RPC": "docs/concepts/remote-calls.html",
    "Sidekiq": "docs/comparison.html#river-and-sidekiq",
    "atoll stream redrive": "reference/cli/stream.html#atoll-stream-redrive",
    "PutRequest": "reference/grpc/kv.html#type-putrequest",
}
FIRST_RESULTS = 5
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


class Browser:
    """A session of ChromeDriver."""

    def __init__(self, port: str) -> None:
        self.url = f"http://127.0.0.1:{port}/session"
        flags = ["--headless", "--disable-gpu", "--disable-background-networking", "--disable-component-update"]
        flags += ["--host-resolver-rules=MAP * ~NOTFOUND", "--window-size=1280,900"]
        if os.geteuid() == 0:
            flags.append("--no-sandbox")
        session = self.post("", capabilities={"alwaysMatch": {"goog:chromeOptions": {"args": flags}}})
        self.url += f"/{session['sessionId']}"

    def post(self, path: str, **body: Any) -> Any:
        return self.send(urllib.request.Request(self.url + path, json.dumps(body).encode()))

    def send(self, request: urllib.request.Request) -> Any:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(request, timeout=TIMEOUT_SECONDS) as response:
            return json.load(response)["value"]

    def open(self, page: Path, query: str = "") -> None:
        self.post("/url", url=page.as_uri() + query)

    def evaluate(self, expression: str) -> Any:
        return self.post("/execute/sync", script=f"return {expression}", args=[])

    def wait_for(self, expression: str) -> Any:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not (value := self.evaluate(expression)):
            assert time.monotonic() < deadline, f"never true: {expression}"
            time.sleep(0.1)
        return value

    def element(self, selector: str) -> str:
        [element] = self.post("/element", using="css selector", value=selector).values()
        return f"/element/{element}"

    def click(self, selector: str) -> None:
        # The menu bar may cover an element at the edge of the window.
        self.evaluate(f"document.querySelector({json.dumps(selector)}).scrollIntoView({{block: 'center'}})")
        self.post(f"{self.element(selector)}/click")

    def search(self, question: str) -> list[str]:
        """Types into the open search bar, and returns the addresses of the results."""
        bar = self.element("#mdbook-searchbar")
        self.post(f"{bar}/clear")
        self.post(f"{bar}/value", text=question)
        header = "document.getElementById('mdbook-searchresults-header').textContent"
        self.wait_for(f"{header}.includes({json.dumps(repr(question))})")
        results = self.evaluate("[...document.querySelectorAll('#mdbook-searchresults a')].map(it => it.href)")
        return [re.sub(r"\?[^#]*", "", url) for url in results]


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with subprocess.Popen(["chromedriver", "--port=0"], stdout=subprocess.PIPE, text=True) as driver:
        try:
            assert driver.stdout
            ports = (re.search(r"successfully on port (\d+)", line) for line in driver.stdout)
            session = Browser(next(filter(None, ports))[1])
            yield session
            session.send(urllib.request.Request(session.url, method="DELETE"))
        finally:
            driver.terminate()


def test_search_answers_everyday_questions(browser: Browser, site: Path) -> None:
    browser.open(site / "docs/tutorial.html")
    browser.click("#mdbook-search-toggle")
    unanswered = {}
    for question, answer in QUESTIONS.items():
        results = [url.removeprefix(site.as_uri() + "/") for url in browser.search(question)[:FIRST_RESULTS]]
        if not any(url.startswith(answer) for url in results):
            unanswered[question] = results
    assert not unanswered, json.dumps(unanswered, indent=1)


def test_search_finds_each_subject_of_the_course(browser: Browser, site: Path) -> None:
    course = (Path(__file__).parents[2] / "docs/course.md").read_text(encoding="utf-8")
    subjects = re.findall(r"^\| ([^|]+) \| \[[^]]+]\((concepts/[a-z-]+)\.md", course, re.MULTILINE)
    assert len(subjects) > 30
    browser.open(site / "docs/tutorial.html")
    browser.click("#mdbook-search-toggle")
    unanswered = {}
    for subject, tour in subjects:
        results = browser.search(subject)[:FIRST_RESULTS]
        if not any(f"/docs/{tour}.html" in url or "/docs/course.html" in url for url in results):
            unanswered[subject] = results
    assert not unanswered, json.dumps(unanswered, indent=1)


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


@pytest.mark.parametrize(
    ("page", "text"),
    [
        ("python/atoll.html", "def set_schedule"),
        ("python/atoll/aio.html", "async def set_schedule"),
        ("typescript/interfaces/Stream.html", "setSchedule"),
        ("rust/atoll_client/struct.Stream.html", "set_schedule"),
    ],
)
def test_reference_of_a_library_has_its_methods(browser: Browser, site: Path, page: str, text: str) -> None:
    browser.open(site / "reference" / page)
    assert text in " ".join(browser.evaluate("document.body.innerText").split())


def test_pages_fit_a_phone(browser: Browser, site: Path) -> None:
    browser.post("/goog/cdp/execute", cmd="Emulation.setDeviceMetricsOverride", params=PHONE)
    pages = ["index", "docs/performance", "docs/configuration", "reference/cli/serve", "reference/grpc/streams"]
    for page in [*pages, "docs/course", *(f"docs/concepts/{tour}" for tour in TIMELINES)]:
        browser.open(site / f"{page}.html")
        overflow = browser.evaluate("(it => it.scrollWidth - it.clientWidth)(document.querySelector('.content'))")
        assert overflow == 0, page
    browser.post("/goog/cdp/execute", cmd="Emulation.clearDeviceMetricsOverride", params={})
