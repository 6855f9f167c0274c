"""Runs the blocks of README and of the manual's pages for users, each page on a new `atoll dev` in an empty folder.

docs/testing.md describes how blocks are written, under "Examples in the manual".
"""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import textwrap
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
from conftest import ATOLL, free_addresses

import atoll

DOCS = Path(__file__).parents[2] / "docs"
INDEX = (DOCS / "README.md").read_text(encoding="utf-8").partition("\n## Internals")[0]
# The tests with real processes run the first two of these pages, and those of the TypeScript package the tutorial.
PAGES = sorted(set(re.findall(r"\]\(([^)#]+\.md)", INDEX)) - {"grpc.md", "production.md", "tutorial.md"})

BLOCK = re.compile(r"^( *<!-- not run: [^\n]+ -->\n)? *```(\w*)\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
STEP = re.compile(r"^\$ (.*\n(?:> .*\n)*)((?:(?!\$ ).*\n)*)", re.MULTILINE)
LINE = re.compile(r"(?:.*\\\n)*.+\n")
START = re.compile(r"atoll dev((?: --[\w-]+ [^\s&#]+)*)(?: &)?(?: +#.*)?\n")
# The test of the Rust client's page compares its blocks with an example that runs. The tests of the TypeScript
# package run the blocks of its page.
OTHER_LANGUAGES = {"text", "json", "yaml", "rust", "ts", "js"}
ANY_OUTPUT = "...\n"
END = "end of command: "

CLIENT_ADDRESSES = ["127.0.0.1:7400", "127.0.0.1:7403", "127.0.0.1:7406"]
NATS_ADDRESSES = ["127.0.0.1:4222", "127.0.0.1:4223"]
MONITOR_ADDRESS = "127.0.0.1:8222"
NEW_CLUSTER = "new1:7400"
ADDRESS = re.compile(r"[\w.-]+:\d{4,5}\b|(?<=http://)[\w.-]+(?![\w.:-])|(?<=https://)[\w.-]+(?![\w.:-])")
CHANGES_THE_HOST = re.compile(r"\b(?:sudo|cargo|pip|docker|kubectl|atoll serve) ")


def steps_of(text):
    """Returns what to do for a page, as tuples of `shell`, `python` or `file`, the code, and the output or name."""
    blocks, steps = BLOCK.findall(text), []
    assert 2 * len(blocks) == text.count("```"), "a block is not closed"
    for mark, language, block in blocks:
        block = textwrap.dedent(block)
        if mark:
            continue
        if language in OTHER_LANGUAGES:
            assert not re.search(r"(?m)^(\$|atoll) ", block), f"a block with commands is `sh` or `console`:\n{block}"
            continue
        assert language in ("sh", "console", "python"), f"name the language of this block:\n{block}"
        is_local = set(ADDRESS.findall(block)) <= {*CLIENT_ADDRESSES, *NATS_ADDRESSES, MONITOR_ADDRESS, NEW_CLUSTER}
        assert is_local and not CHANGES_THE_HOST.search(block), f"mark this block as not run:\n{block}"
        if language == "sh":
            steps += [("shell", command, ANY_OUTPUT) for command in LINE.findall(block)]
        elif language == "console":
            assert block.startswith("$ "), f"this block does not begin with a command:\n{block}"
            steps += [("shell", command.replace("\n> ", "\n"), output) for command, output in STEP.findall(block)]
        elif name := re.match(r"# (\w+\.py)\n", block):
            steps.append(("file", block, name[1]))
        else:
            steps.append(("python", block, ANY_OUTPUT))
    for kind, code, output in steps:
        if kind == "shell" and "until Ctrl-C" in code:
            assert output and not output.startswith(ANY_OUTPUT), f"show the first line that this prints:\n{code}"
    return steps


def matches(expected, output):
    pattern = ""
    for line in expected.splitlines():
        parts = [r"[\d.]+".join(map(re.escape, re.split(r"~[\d.]+", part))) for part in line.split("...")]
        # Lines that are left out must not hide a failure.
        pattern += r"(?:(?!\[exit code ).*\n)*" if line == "..." else ".*".join(parts) + " *\n"
    return re.fullmatch(pattern, output) is not None


def require(program):
    if not shutil.which(program) and "CI" not in os.environ:
        pytest.skip(f"this page needs {program}")


@contextmanager
def process(command, folder, environment):
    """Starts a program with pipes, and in the end kills it with its children."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(command, cwd=folder, env=environment, encoding="utf-8", process_group=0, **pipes) as child:
        try:
            yield child
        finally:
            if child.returncode is None:
                os.killpg(child.pid, signal.SIGKILL)


def read_until(child, end):
    output = ""
    while end not in output:
        line = child.stdout.readline()
        assert line, f"{child.args} ended after: {output}"
        output += line
    return output


def output_of(child, request):
    """Sends code to the shell or the interpreter. Each of them runs a whole page, so that variables last."""
    print(request, file=child.stdin, flush=True)
    return result_of(child)


def result_of(child):
    output, code = read_until(child, END).split(END)
    # An interactive shell reports a killed command with this one word.
    output = re.sub(r"(?m)^bash: line \d+: +\d+ Killed.*", "Killed", output)
    if output and not output.endswith("\n"):
        output += "\n"
    return output + (f"[exit code {int(code)}]\n" if int(code) else "")


def run_in_shell(bash, command):
    if "until Ctrl-C" not in command:
        return output_of(bash, f'{{ {command}}} </dev/null; echo "{END}$?"')
    # `timeout` exits with 124 only if the command was still running. SIGALRM ends its wait early.
    command = f"(echo $BASHPID; exec timeout --foreground --signal=INT 30 {command}) </dev/null; [ $? = 124 ]"
    print(f'{command}; echo "{END}$?"', file=bash.stdin, flush=True)
    pid, first_line = int(bash.stdout.readline()), bash.stdout.readline()
    if END in first_line:
        return "[exit code 1]\n"
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGALRM)
    return first_line + result_of(bash)


@pytest.fixture(scope="module")
def s3(tmp_path_factory):
    """The variables for a SeaweedFS on loopback that has the bucket `manual`."""
    require("weed")
    folder, addresses = tmp_path_factory.mktemp("s3"), free_addresses(8)
    key = {"accessKey": "manual", "secretKey": "secret"}
    user = {"name": "manual", "credentials": [key], "actions": ["Admin", "Read", "Write", "List"]}
    (folder / "users.json").write_text(json.dumps({"identities": [user]}))
    line = "weed server -dir=. -ip=127.0.0.1 -master.telemetry=false -master.volumeSizeLimitMB=256 -volume.max=100"
    line += " -volume.minFreeSpace=1MiB -filer.localSocket=filer.sock"
    line += " -s3 -s3.config=users.json -s3.port.iceberg=0 -s3.localSocket=s3.sock"
    ports = [f"-{server}.port{kind}" for server in ("s3", "master", "volume", "filer") for kind in ("", ".grpc")]
    command = line.split() + [f"{flag}={address.split(':')[1]}" for flag, address in zip(ports, addresses)]
    endpoint, environment = f"http://{addresses[0]}", {"PATH": os.environ["PATH"]}
    put = "curl --silent --show-error --fail --retry 120 --retry-delay 1 --retry-all-errors -X PUT"
    put += f" --aws-sigv4 aws:amz:us-east-1:s3 --user manual:secret {endpoint}/manual"
    with subprocess.Popen(command, cwd=folder, env=environment, stdin=subprocess.DEVNULL) as weed:
        try:
            subprocess.run(put.split(), env=environment, check=True)
            yield {"AWS_ENDPOINT_URL": endpoint, "AWS_ACCESS_KEY_ID": "manual", "AWS_SECRET_ACCESS_KEY": "secret"}
        finally:
            weed.kill()


def environment_in(folder):
    """Puts the programs `atoll` and `python` under test on the path."""
    programs = folder / "bin"
    programs.mkdir()
    (programs / "atoll").symlink_to(os.path.abspath(ATOLL))
    # Through a symbolic link, Python would not find its virtual environment.
    (programs / "python").write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} "$@"\n')
    (programs / "python").chmod(0o755)
    path = f"{programs}:{os.environ['PATH']}"
    return {"PATH": path, "HOME": str(folder), "TMPDIR": str(folder), "AWS_EC2_METADATA_DISABLED": "true"}


def run_steps(steps, home, variables):
    starts = [start[1] for _, code, _ in steps if (start := START.fullmatch(code))]
    assert len(starts) <= 1, "a page has one cluster"
    flags = re.sub(r" --(nats-(monitor-)?)?port \d+", "", "".join(starts)).split()
    flags += [f"{flag}=0" for flag in ("--nats-port", "--nats-monitor-port") if flag in "".join(starts)]
    environment, folder = environment_in(home) | variables, home / "work"
    folder.mkdir()
    # Scripts for the simulator are named by their paths in a clone.
    (folder / "crates").symlink_to(DOCS.parent / "crates")
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, home, ignore_errors=True)
        dev = stack.enter_context(process(["atoll", "dev", "--port=0", "--log-level=error", *flags], home, environment))
        banner = read_until(dev, "Ctrl-C stops it")
        endpoints, nats = re.findall(r"clients (\S+),", banner), re.findall(r"nats://(\S+)", banner)
        addresses = dict(zip(CLIENT_ADDRESSES, endpoints)) | dict(zip(NATS_ADDRESSES, nats))
        addresses |= dict(zip([MONITOR_ADDRESS], re.findall(r"NATS monitoring: http://(\S+)", banner)))
        environment["ATOLL_ENDPOINTS"] = ",".join(endpoints)
        environment["ATOLL_DEV_CONSOLE"] = re.search(r"console: http://(\S+)", banner)[1]
        bash = stack.enter_context(process(["bash", "-o", "pipefail"], folder, environment))
        interpreter = [sys.executable, "-u", Path(__file__).with_name("interpreter.py"), END]
        python = None
        for kind, code, expected in steps:
            if NEW_CLUSTER in code and NEW_CLUSTER not in addresses:
                addresses[NEW_CLUSTER] = stack.enter_context(atoll.dev()).endpoints[0]
            code = ADDRESS.sub(lambda address: addresses[address[0]], code)
            code = code.replace("s3://", f"s3://manual/{home.name}/")
            if kind == "file":
                (folder / expected).write_text(code, encoding="utf-8")
                continue
            if kind == "python":
                python = python or stack.enter_context(process(interpreter, folder, environment))
                output = output_of(python, json.dumps(code))
            else:
                output = banner if START.fullmatch(code) else run_in_shell(bash, code)
            print(f"$ {code}{output}", end="")
            assert matches(expected, output), f"$ {code}expected:\n{expected}but got:\n{output}"
        if python:
            output, _ = python.communicate()
            assert python.returncode == 0, f"Python failed at its end: {output}"


@pytest.mark.parametrize("page", PAGES)
def test_examples_of_the_page_run(page, tmp_path, request):
    steps = steps_of((DOCS / page).read_text(encoding="utf-8"))
    code = "".join(code for _, code, _ in steps)
    for program in re.findall(r"\b(curl|etcdctl|jq) ", code):
        require(program)
    if steps:
        run_steps(steps, tmp_path, request.getfixturevalue("s3") if "s3://" in code else {})


def test_output_matches_except_for_wildcards():
    assert matches("a ... c\n...\nin ~0.5 s\n", "a b c\nx\ny\nin 12.25 s\n")
    assert not matches("queued 0\n", "queued 1\n")
    assert not matches("", "charged 3\n")
    assert not matches("...\n", "refused\n[exit code 3]\n")


@pytest.mark.parametrize(
    "block",
    [
        "```\natoll get a\n```",
        "```bash\natoll get a\n```",
        "```text\n$ atoll get a\n```",
        "```console\natoll get a\n```",
        "```sh\natoll get a --endpoints db1:7400\n```",
        "```sh\nsudo true\n```",
        "```sh\natoll watch  # until Ctrl-C\n```",
    ],
)
def test_block_that_would_not_run_needs_a_mark(block):
    with pytest.raises(AssertionError):
        steps_of(block)
    assert steps_of(f"<!-- not run: for a reason -->\n{block}") == []


@pytest.mark.parametrize(
    "block",
    ["sh\nfalse\ntrue", "console\n$ true  # until Ctrl-C\nready", "python\nfor _ in None:  # until Ctrl-C\n    pass"],
)
def test_block_that_fails_is_reported(block, tmp_path):
    with pytest.raises(AssertionError, match=r"\[exit code 1\]"):
        run_steps(steps_of(f"```sh\natoll dev --nodes 1\n```\n```{block}\n```"), tmp_path, {})
