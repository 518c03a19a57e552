"""Which changes of a running group count as edits."""

import pytest
from msgspec.structs import replace

from cluster_reconciler import DesiredNodeShape, Group
from cluster_reconciler.messages.money import NEXT_RENTAL_OPTIONS
from cluster_reconciler.messages.unedited import is_unedited, unedited_groups

RUNNING = Group("w", command="serve", count=2)


def with_option(name):
    return replace(RUNNING, shape=DesiredNodeShape(options={name: "1"}))


@pytest.mark.parametrize(
    "given",
    [replace(RUNNING, count=3), *map(with_option, NEXT_RENTAL_OPTIONS)],
    ids=["count", *NEXT_RENTAL_OPTIONS],
)
def test_a_change_for_new_nodes_edits_the_run_but_not_the_running_group(given):
    assert not is_unedited([RUNNING], [given])
    assert unedited_groups([RUNNING], [given]) == {"w"}


@pytest.mark.parametrize("given", [Group("w", command="other", count=2), with_option("memory")])
def test_a_change_of_the_command_or_the_machine_edits_the_group(given):
    assert unedited_groups([RUNNING], [given]) == set()
