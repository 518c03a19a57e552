"""The hand-over between a login host and a compute node, on a real NFS."""

import json
import sys

import pytest

from cluster_reconciler.executors.providers.remote.batch.stored_starts import (
    unattended_start_script,
)
from tests.kits.schedulers.nfs import LOGIN, NODE, run_on_nfs

pytestmark = [pytest.mark.server, pytest.mark.timeout(300)]


def test_two_nfs_clients_see_each_others_starts_ends_and_locks_at_once(tmp_path):
    # given
    program = sys.executable, "-m", "tests.kits.schedulers.nfs_handover"

    # when
    seen = json.loads(
        run_on_nfs(tmp_path, *program, LOGIN, NODE, unattended_start_script("python3"))
    )

    # then a job that has looked too early takes its start, although NFS still hides that
    assert (seen["is_hidden"], seen["taken"]) == (True, "start")
    # and the login host sees an end that it has just found missing
    assert (seen["ends"], seen["model"]) == (["status"], "weights")
    assert (seen["withdrawal"]["is_unused"], seen["withdrawal"]["has_end"]) == (False, True)
    # and only one of the hosts at a time has the run's lock
    assert seen["locks"] == [True, False, True, False]
