"""A pytest plug-in that forks the commands of the suites `process` and `server`.

The default suite and tests with the marker `real_start` start a new Python for each.
"""

import pytest

from tests.kits.forks.client import ForkingPopen, fork_server
from tests.kits.suites import suite_of


def pytest_addoption(parser):
    parser.addoption(
        "--real-starts", action="store_true", help="fork no command; see docs/tests.md"
    )


def _forks(item):
    if item.config.option.real_starts or item.get_closest_marker("real_start"):
        return False
    return suite_of(item) in {"process", "server"}


@pytest.fixture(scope="session", autouse=True)
def _fork_server(request):
    """Start the server before the first test, which would take it for a leak of its own."""
    if any(map(_forks, request.session.items)):
        with fork_server():
            yield
    else:
        yield


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    ForkingPopen.forks_commands = _forks(item)
    ForkingPopen.forks_scripts = bool(item.get_closest_marker("forked_scripts"))
