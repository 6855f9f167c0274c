"""`cargo x website` runs these tests. ATOLL_SITE names the built site, and ATOLL_BIN the program."""

import os
import re
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
from chromium import Browser


@pytest.fixture(scope="session")
def site() -> Path:
    return Path(os.environ["ATOLL_SITE"]).resolve()


@pytest.fixture(scope="session")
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
