"""The table of settings is complete, and the code that is written by hand agrees with it."""

from datetime import timedelta

import pytest
from msgspec.structs import fields, replace

from cluster_reconciler import Group
from cluster_reconciler.actors.store.file import VERSION
from cluster_reconciler.messages import BootSpec, Lifecycle, ProviderMount, ReadyCheck
from cluster_reconciler.messages.boot import (
    DURATION_FIELDS,
    required_boot_options,
    required_state_format,
)
from cluster_reconciler.messages.lifecycle import Prune
from cluster_reconciler.messages.matrix import MatrixFiles
from cluster_reconciler.messages.records import Settings, command_digest
from cluster_reconciler.messages.settings import SETTINGS, Edit

JOB = Lifecycle(restart="never")


def test_each_field_has_one_row():
    assert sorted(SETTINGS) == sorted(BootSpec.__struct_fields__ + Lifecycle.__struct_fields__)


def test_a_new_field_inside_a_setting_is_noticed():
    """It needs `LaterValues` in the row of its setting, or else an older release would ignore it."""
    known = {ReadyCheck: 9, ProviderMount: 4, Prune: 6, MatrixFiles: 4}

    assert {table: len(table.__struct_fields__) for table in known} == known


def test_this_build_can_read_the_format_of_each_setting():
    rows = (row for setting in SETTINGS.values() for row in (setting, *setting.later))

    assert max(row.state_format for row in rows) <= VERSION


def test_a_service_gets_a_lifecycle_only_for_a_setting_that_is_not_auxiliary():
    assert Group("a", command="serve", restart_on="new-machine").boot.lifecycle is None
    assert Group("a", command="serve", outputs=["log"]).boot.lifecycle.outputs == ("log",)


def test_each_duration_may_be_given_in_seconds():
    declared = (field for table in (BootSpec, Lifecycle) for field in fields(table))
    durations = {field.name for field in declared if field.type in (timedelta, timedelta | None)}

    assert "time_limit" in durations and durations <= DURATION_FIELDS


def test_each_setting_that_repeats_a_job_also_makes_the_result_of_an_ended_run_stale():
    """Give a new one to `command_digest`, but only if it is set, so old results stay current."""
    compared_elsewhere = {"lifecycle", "mounts", "task_inputs", *Settings.__struct_fields__}
    without_effect_on_results = {"ssh_user", "verify_commands", "row_folder"}
    values = {"env": {"a": "b"}, "inputs": {"a": "/a"}, "matrix_files": MatrixFiles("a", "/", "*")}
    plain = BootSpec(lifecycle=JOB)

    def with_edit_of(name):
        edit = {name: values.get(name, "edited")}
        is_of_boot = name in BootSpec.__struct_fields__
        return replace(plain, **edit if is_of_boot else {"lifecycle": replace(JOB, **edit)})

    repeating = {name for name, setting in SETTINGS.items() if setting.edit is Edit.REPEATS}
    unnoticed = {
        name
        for name in repeating - compared_elsewhere - without_effect_on_results
        if command_digest(with_edit_of(name), "") == command_digest(plain, "")
    }

    assert unnoticed == set()


@pytest.mark.parametrize(
    ("boot", "state_format", "options"),
    [
        (BootSpec(start_swactor_command="serve"), 1, []),
        (BootSpec(lifecycle=Lifecycle()), 2, []),
        (BootSpec(lifecycle=Lifecycle(row_files=[])), 2, []),
        (BootSpec(ready=ReadyCheck(http="http://localhost/")), 3, ["ready.http"]),
        (BootSpec(lifecycle=Lifecycle(inputs={"a": "/a"}, row_files=("b",))), 8, ["inputs"]),
        (BootSpec(lifecycle=Lifecycle(require_outputs=True)), 8, []),
        (
            BootSpec(lifecycle=Lifecycle(require_outputs="written")),
            9,
            ['require_outputs = "written"'],
        ),
        (BootSpec(lifecycle=Lifecycle(prune=Prune(after=1))), 9, []),
        (BootSpec(lifecycle=Lifecycle(prune=Prune(after=0.5))), 10, []),
        (BootSpec(copy_exclude=("a",)), 10, ["copy_exclude"]),
        (BootSpec(copy_exclude=("a",), lifecycle=JOB), 10, []),
    ],
)
def test_settings_need_the_newest_of_their_formats_and_all_of_their_options(
    boot, state_format, options
):
    assert (required_state_format(boot), required_boot_options(boot)) == (state_format, options)
