import asyncio
import functools
import tempfile
from pathlib import Path

import pytest
from driver.checks import Failed
from driver.contract import coverage, table
from driver.contract.layouts import Layout
from driver.contract.run import Run, check
from driver.contract.runner import Refused

CASES = table.load()


@pytest.fixture(scope="module")
def selected(request):
    """The cases to run, by layout."""
    parameters = [item.callspec.params for item in request.session.items if hasattr(item, "callspec")]
    return {layout: [it["case"] for it in parameters if it.get("layout") is layout] for layout in Layout}


@pytest.fixture(scope="module")
def run_in(binary, runners, selected):
    """A function that runs the cases of a layout once, and returns that run."""
    if not runners:
        pytest.skip("no library of this repository is chosen")

    @functools.cache
    def run_in(layout):
        run = Run(binary, runners, layout)
        with tempfile.TemporaryDirectory() as folder:
            asyncio.run(run.run(selected[layout], Path(folder)))
        return run

    return run_in


@pytest.mark.parametrize(
    ("layout", "case"),
    [pytest.param(layout, it, id=f"{layout}: {it.title}") for layout in Layout for it in CASES if layout.has(it)],
)
def test_case(run_in, runners, layout, case):
    run = run_in(layout)
    errors = {it: run.errors[it, case.title] for it in runners if table.applies(case, it)}
    if any(errors.values()):
        pytest.fail("\n".join(f"{library}: {error}" for library, error in errors.items() if error), pytrace=False)


def test_each_call_and_option_is_covered(run_in, runners, selected):
    if selected[Layout.TWO_SHARDS] != CASES:
        pytest.skip("only some cases have run")
    run = run_in(Layout.TWO_SHARDS)
    problems = []
    for library, command in runners.items():
        names = coverage.uncovered(library, command, run.used[library])
        problems += [f"{library}: {it}" for it in coverage.problems(names, coverage.assignments(library))]
    if problems:
        pytest.fail("\n".join(problems), pytrace=False)


def test_missing_and_false_assignments_are_found():
    assert list(coverage.problems({"A.new", "A.untested"}, {"LICENSE": "A.gone A.untested"})) == [
        "no case covers A.new",
        "A.gone is assigned to LICENSE, but a case covers it or it does not exist",
        "A.untested is assigned to LICENSE, which does not mention it",
    ]


@pytest.mark.parametrize(
    "line", ["1 -> True", "[1, 2] -> [1]", "{} -> {'a': None}", "1 !! conflict", "f() !! conflict"]
)
def test_a_wrong_result_is_found(line):
    def refuse():
        raise Refused("not_found no: there is no such key")

    with pytest.raises((Failed, Refused)):
        check(table.Step(*table.STEP.fullmatch(line).groups()), {"f": refuse})
