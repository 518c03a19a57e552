"""A pytest plug-in that forks the commands of the suites `process` and `server`.

The default suite and tests with the marker `real_start` start a new Python for each.
"""

from contextlib import ExitStack

import pytest

from tests.kits.forks.client import ForkingPopen, fork_server
from tests.kits.suites import lacks_linux, suite_of


def pytest_addoption(parser):
    parser.addoption(
        "--real-starts", action="store_true", help="fork no command; see docs/tests.md"
    )


def _forks(item):
    if item.config.option.real_starts or item.get_closest_marker("real_start"):
        return False
    return suite_of(item) in {"process", "server"} and not lacks_linux(item)


@pytest.hookimpl(trylast=True)
def pytest_collection_finish(session):
    """Start the server before the first test, which would take it for a process of its own."""
    if any(map(_forks, session.items)) and not session.config.option.collectonly:
        running = ExitStack()
        running.enter_context(fork_server())
        session.config.add_cleanup(running.close)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    ForkingPopen.forks_commands = _forks(item)
    ForkingPopen.forks_scripts = bool(item.get_closest_marker("forked_scripts"))
