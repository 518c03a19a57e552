"""A scheduler outlasts its workers, with real processes."""

import pytest

from tests.kits.waiting import until

pytestmark = pytest.mark.process


SHAPE = """
name = "job"
[groups.scheduler]
count = {schedulers}
command = "trap 'echo scheduler >>{record}; exit' TERM; echo up; sleep 300 & wait"
ready.output = "up"
{keys}
[groups.worker]
count = {workers}
command = "trap 'sleep 0.3; echo worker >>{record}; exit' TERM; echo up; sleep 300 & wait"
env.SCHEDULER = "address:scheduler-0"
ready.output = "up"
{keys}
"""


def write(user, keys, schedulers=1, workers=2):
    values = {"record": user.folder / "record", "schedulers": schedulers, "workers": workers}
    (user.folder / "cluster.toml").write_text(SHAPE.format(keys=keys, **values))


def removed(user, keys):
    write(user, keys, schedulers=0, workers=0)
    user("apply cluster.toml -y")


def taken_over(user, _keys):
    user.kill()
    user("down")


@pytest.mark.parametrize(
    ("end", "keys"),
    [
        pytest.param(lambda user, _: user("down"), "", id="down"),
        pytest.param(lambda user, _: user("stop scheduler worker"), "", id="stop"),
        pytest.param(removed, 'restart_on = "same-machine"', id="apply, with lives"),
        pytest.param(taken_over, "", id="down without a reconciler"),
        pytest.param(taken_over, 'restart_on = "same-machine"', id="the same, with lives"),
    ],
)
def test_a_node_that_workers_depend_on_is_stopped_only_after_those_workers_have_exited(
    user, end, keys
):
    write(user, keys)
    user("up -d")
    user.commands(3)

    end(user, keys)

    user.commands(0)
    record = user.folder / "record"
    until(lambda: len(record.read_text().split()) == 3)
    assert record.read_text().split() == ["worker", "worker", "scheduler"]
