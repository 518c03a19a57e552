"""A job that activates a virtual environment in its copy is told that the copy has none."""

import pytest

from cluster_reconciler.actors.interfaces.cli.exit_codes import JOBS_FAILED
from tests.kits.control.fixtures import user
from tests.kits.file_trees import write

__all__ = ["user"]

pytestmark = pytest.mark.process


@pytest.mark.parametrize("activate", ["source venv/bin/activate", ". ./venv/bin/activate"])
def test_the_failure_names_the_cause_and_the_remedy(activate, user):
    shape = f"[groups.t]\nrestart = 'never'\ncopy = '.'\ncommand = '{activate}; true'"
    write(user.folder, {"venv/pyvenv.cfg": "", "venv/bin/activate": "", "cluster.toml": shape})

    said = user("up", JOBS_FAILED)

    assert 'lacks "venv", because virtual environments are not copied; use the absolute' in said
