"""Drives Chromium without a network."""

import json
import os
import re
import time
import urllib.request
from pathlib import Path
from typing import Any

TIMEOUT_SECONDS = 120
# WebDriver's codes of keys.
CONTROL, LEFT, RIGHT = "\ue009", "\ue012", "\ue014"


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

    def is_on_screen(self, selector: str) -> bool:
        box = self.evaluate(f"document.querySelector({json.dumps(selector)}).getBoundingClientRect().toJSON()")
        return 0 <= box["top"] < box["bottom"] <= self.evaluate("innerHeight")

    def press(self, *keys: str) -> None:
        """Presses the keys together, wherever the focus is."""
        actions = [{"type": kind, "value": key} for kind in ["keyDown", "keyUp"] for key in keys]
        self.post("/actions", actions=[{"type": "key", "id": "keyboard", "actions": actions}])

    def search(self, question: str) -> list[str]:
        """Types into the open search bar, and returns the addresses of the results."""
        bar = self.element("#mdbook-searchbar")
        self.post(f"{bar}/clear")
        self.post(f"{bar}/value", text=question)
        header = "document.getElementById('mdbook-searchresults-header').textContent"
        self.wait_for(f"{header}.includes({json.dumps(repr(question))})")
        results = self.evaluate("[...document.querySelectorAll('#mdbook-searchresults a')].map(it => it.href)")
        return [re.sub(r"\?[^#]*", "", url) for url in results]
