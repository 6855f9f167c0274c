import pytest
from driver.cluster import FAULTS
from driver.run import SCENARIOS


@pytest.fixture(scope="module", params=FAULTS)
def errors(request, run_with_fault, commands):
    return run_with_fault(request.param, commands)


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_library_passes(errors, library, scenario):
    if error := errors[f"{library}-{scenario}"]:
        pytest.fail(str(error), pytrace=False)
