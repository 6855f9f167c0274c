"""Opens the site from its folder in Chromium, without a network."""

import json
import re
from pathlib import Path

import pytest
from chromium import Browser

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
    "rotate": "docs/security.html#certificates",
    "rotate a certificate": "docs/security.html#certificates",
    "golang": "docs/grpc.html#connect-from-go",
    "pub/sub": "docs/concepts/publish-subscribe.html",
    "2PC": "docs/concepts/transactions.html",
    "Sidekiq": "docs/comparison.html#river-and-sidekiq",
    "atoll stream redrive": "reference/cli/stream.html#atoll-stream-redrive",
    "PutRequest": "reference/grpc/kv.html#type-putrequest",
}
FIRST_RESULTS = 5
# WCAG 2, level AA.
CONTRAST_MIN = 4.5
# The distinct pairs of a link's or a button's colour and the first opaque colour behind it.
READ_COLOURS = """(() => {
    const behind = (it) => {
        const colour = getComputedStyle(it).backgroundColor;
        return colour.startsWith('rgb(') ? colour : behind(it.parentElement);
    };
    const parts = [...document.querySelectorAll('main a, .chapter a.active, .timeline button.current')];
    return [...new Set(parts.map(it => `${getComputedStyle(it).color} on ${behind(it)}`))];
})()"""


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
        if not any(f"/docs/{tour}.html" in url for url in results):
            unanswered[subject] = results
    assert not unanswered, json.dumps(unanswered, indent=1)


def test_search_finds_a_timeline_and_quotes_none_of_its_controls(browser: Browser, site: Path) -> None:
    browser.open(site / "docs/tutorial.html")
    browser.click("#mdbook-search-toggle")
    assert "/docs/concepts/partitioning.html" in browser.search("A shard moves to another node")[0]
    # An excerpt is a part of one of these texts.
    texts = browser.evaluate("Object.values(window.search.index.documentStore.docs).map(it => it.body)")
    assert not [text for text in texts if re.search(r"Remove the safeguard|Back Next|Step \d of \d", text)]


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


@pytest.mark.parametrize(
    "page", ["typescript/index.html", "typescript/interfaces/Stream.html", "python/atoll/aio.html"]
)
def test_reference_of_a_library_links_back_to_the_manual(browser: Browser, site: Path, page: str) -> None:
    browser.open(site / "reference" / page)
    links = """[...document.links].filter(it => it.checkVisibility() && it.text === "Atoll's manual")"""
    assert browser.evaluate(f"{links}.map(it => it.href)") == [(site / "reference/index.html").as_uri()]


@pytest.mark.parametrize("theme", ["light", "rust", "coal", "navy", "ayu"])
def test_links_stand_out_from_their_background(browser: Browser, site: Path, theme: str) -> None:
    for page in ["course", "concepts/raft"]:
        browser.open(site / f"docs/{page}.html")
        # The theme's button would store the choice for the other tests.
        browser.evaluate(f"document.documentElement.className = 'js {theme}'")
        browser.evaluate("document.getAnimations().forEach(it => it.finish())")
        pairs = browser.evaluate(READ_COLOURS)
        assert pairs
        for pair in pairs:
            darker, lighter = sorted(luminance(colour) for colour in pair.split(" on "))
            assert (lighter + 0.05) / (darker + 0.05) >= CONTRAST_MIN, pair


def luminance(colour: str) -> float:
    """The relative luminance of `rgb(R, G, B)`, as WCAG 2 defines it."""
    channels = [int(it) / 255 for it in re.findall(r"\d+", colour)]
    red, green, blue = (it / 12.92 if it <= 0.04045 else ((it + 0.055) / 1.055) ** 2.4 for it in channels)
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue


def test_pages_fit_a_phone(browser: Browser, site: Path) -> None:
    browser.post("/goog/cdp/execute", cmd="Emulation.setDeviceMetricsOverride", params=PHONE)
    pages = ["index", "docs/performance", "docs/configuration", "reference/cli/serve", "reference/grpc/streams"]
    tours = [f"docs/concepts/{tour.stem}" for tour in site.glob("docs/concepts/*.html")]
    for page in [*pages, "docs/course", *tours]:
        browser.open(site / f"{page}.html")
        overflow = browser.evaluate("(it => it.scrollWidth - it.clientWidth)(document.querySelector('.content'))")
        assert overflow == 0, page
    browser.post("/goog/cdp/execute", cmd="Emulation.clearDeviceMetricsOverride", params={})
