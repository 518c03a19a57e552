"""What a plan says about the tasks of a job that lists providers."""

import pytest

from cluster_reconciler.actors.runs.shape_files.comparison import (
    TaskProviderPlacement,
    describe_node_changes,
    plan_shape_file_changes,
)
from tests.kits.cli.shape_file_kit import read

FILE = """\
[groups.t]
count = 3
command = "work"
restart = "never"
provider = [{ name = "a", parallel = 2 }, "b"]
[providers.a]
kind = "docker"
image = "of-a"
[providers.b]
kind = "docker"
image = "of-b"
memory = "1g"
"""
NEW_IMAGE_ON_B = FILE.replace("of-b", "other")
MORE_MEMORY_ON_B = FILE.replace("1g", "2g")
ON_A = TaskProviderPlacement("a", has_succeeded=False)
ON_B = TaskProviderPlacement("b", has_succeeded=False)
DONE_ON_B = TaskProviderPlacement("b", has_succeeded=True)


@pytest.mark.parametrize(
    ("edited", "placed", "headlines"),
    [
        (NEW_IMAGE_ON_B, None, ["~ t-0..t-2: replaced, all at once"]),
        (NEW_IMAGE_ON_B, {"t-0": ON_A, "t-1": ON_A, "t-2": DONE_ON_B},
         ["= t-0..t-1: kept", "~ t-2: replaced"]),
        (MORE_MEMORY_ON_B, {"t-0": ON_B, "t-1": DONE_ON_B},
         ["~ t-0: replaced", "= t-1..t-2: kept"]),
        (NEW_IMAGE_ON_B, {"t-0": ON_A},
         ["= t-0..t-2: kept", "~ t: changed for the tasks that start from now on"]),
    ],
    ids=["places unknown", "new work", "new resources", "no task there"],
)  # fmt: skip
def test_an_edit_of_one_provider_replaces_only_the_tasks_that_may_need_it(
    edited, placed, headlines
):
    report = plan_shape_file_changes(read(FILE), read(edited), placed)

    assert [line for line in describe_node_changes(report) if not line.startswith(" ")] == headlines
