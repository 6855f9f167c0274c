import asyncio
import tempfile
from pathlib import Path

import pytest
from driver.checks import Failed
from driver.contract import coverage, table
from driver.contract.run import Run, check
from driver.contract.runner import Refused

CASES = table.load()


@pytest.fixture(scope="module")
def selected(request):
    parameters = [item.callspec.params for item in request.session.items if hasattr(item, "callspec")]
    return [it["case"] for it in parameters if "case" in it] or CASES


@pytest.fixture(scope="module")
def run(binary, runners, selected):
    if not runners:
        pytest.skip("no library of this repository is chosen")
    run = Run(binary, runners)
    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(run.run(selected, Path(folder)))
    return run


@pytest.mark.parametrize("case", CASES, ids=lambda it: it.title)
def test_case(run, runners, case):
    errors = {it: run.errors[it, case.title] for it in runners if table.applies(case, it)}
    if any(errors.values()):
        pytest.fail("\n".join(f"{library}: {error}" for library, error in errors.items() if error), pytrace=False)


def test_each_call_and_option_is_covered(run, runners, selected):
    if selected != CASES:
        pytest.skip("only some cases have run")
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
