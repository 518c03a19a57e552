"""`silence_limit` in a shape file and in `Group`."""

from datetime import timedelta

import pytest

from cluster_reconciler import Group
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from tests.kits.control.fixtures import user
from tests.kits.waiting import until

__all__ = ["user"]

HANGS_ONCE = """
[groups.t]
restart = "on-failure"
silence_limit = "1s"
workdir = "."
command = '''
trap 'touch stopped; exit 0' TERM
touch begun
until [ -e go ]; do printf .; sleep 0.05; done
[ -e stopped ] || { sleep 1000 & wait; }
'''
"""


@pytest.mark.process
def test_a_job_that_hangs_without_a_reconciler_is_ended_and_later_tried_again(user):
    (user.folder / "cluster.toml").write_text(HANGS_ONCE)
    user("up -d")
    until((user.folder / "begun").exists)
    user.kill()

    (user.folder / "go").touch()
    until((user.folder / "stopped").exists)

    assert "succeeded" in user("up")
    assert "was silent for its silence_limit of 1 s" in user("events")


@pytest.mark.parametrize(
    ("keys", "advice"),
    [
        ('silence_limit = "1m"', "ready.every"),
        ('silence_limit = "1m"\nrestart_on = "new-machine"', "ready.every"),
        ('silence_limit = 0\nrestart = "never"', "silence_limit"),
        ('silence_limit = "soon"\nrestart = "never"', "silence_limit"),
    ],
)
def test_a_service_and_a_bad_time_are_refused(tmp_path, keys, advice):
    (tmp_path / "cluster.toml").write_text(f'[groups.t]\ncommand = "true"\n{keys}')

    [fault] = load(str(tmp_path / "cluster.toml")).faults

    assert advice in str(fault)


def test_a_group_in_python_takes_the_limit_as_a_duration():
    group = Group("t", command="true", restart="never", silence_limit="20m")

    assert group.boot.lifecycle.silence_limit == timedelta(minutes=20)
