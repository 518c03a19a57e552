"""A random search that grows: more samples run only the new rows."""

from pathlib import Path

import pytest

from tests.kits.waiting import until

pytestmark = pytest.mark.process

SHAPE = """
name = "search"

[groups.trial]
samples = {samples}
matrix.seed = [1, 2]
matrix.lr = {{ log_uniform = [1e-5, 1e-2] }}
command = 'echo "$seed $lr" >> {folder}/begun; until [ -e {folder}/go ]; do sleep 0.05; done'
"""


def test_more_samples_run_only_the_new_rows_in_a_running_and_in_an_ended_search(user):
    def write(samples):
        Path("cluster.toml").write_text(SHAPE.format(samples=samples, folder=user.folder))

    def begun():
        return Path("begun").read_text().splitlines()

    def tasks():
        rows = user.json("results")["rows"]
        return {row["node"]: "{seed} {lr}".format(**row) for row in rows}

    # given a running search of one sample with two seeds
    Path("begun").touch()
    write(1)
    user("up -d")
    until(lambda: len(begun()) == 2)

    # when a second sample is applied, and a third is added after the end
    write(2)
    user("apply --yes")
    until(lambda: len(begun()) >= 4)
    Path("go").touch()
    user("wait")
    before = tasks()
    write(3)
    user("up --resume")

    # then each row has run once, and the earlier tasks have kept their names
    after = tasks()
    assert sorted(begun()) == sorted(after.values())
    assert (len(before), len({*after.values()})) == (4, 6)
    assert before.items() < after.items()
