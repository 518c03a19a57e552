"""The table of settings is complete, and the code that is written by hand agrees with it."""

from datetime import timedelta

import pytest
from msgspec.structs import fields, replace

from cluster_reconciler import Group
from cluster_reconciler.actors.store.file import VERSION
from cluster_reconciler.messages import BootSpec, Lifecycle, ProviderMount, ReadyCheck
from cluster_reconciler.messages.boot import DURATION_FIELDS, required_boot_options
from cluster_reconciler.messages.lifecycle import Prune
from cluster_reconciler.messages.matrix import MatrixFiles
from cluster_reconciler.messages.records import Settings, command_digest
from cluster_reconciler.messages.settings import SETTINGS, Edit

JOB = Lifecycle(restart="never")


def test_each_field_has_one_row():
    assert sorted(SETTINGS) == sorted(BootSpec.__struct_fields__ + Lifecycle.__struct_fields__)


def test_a_new_setting_or_a_new_field_inside_one_is_noticed():
    """The last release would ignore it, unless the state file has a newer `VERSION` by now."""
    known = {BootSpec: 17, Lifecycle: 30, ReadyCheck: 9, ProviderMount: 4, Prune: 6, MatrixFiles: 4}

    assert ({table: len(table.__struct_fields__) for table in known}, VERSION) == (known, 12)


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
    ("boot", "options"),
    [
        (BootSpec(start_swactor_command="serve"), []),
        (BootSpec(lifecycle=Lifecycle()), []),
        (BootSpec(lifecycle=Lifecycle(row_files=[])), []),
        (BootSpec(ready=ReadyCheck(http="http://localhost/")), ["ready.http"]),
        (BootSpec(lifecycle=Lifecycle(inputs={"a": "/a"}, row_files=("b",))), ["inputs"]),
        (BootSpec(lifecycle=Lifecycle(require_outputs=True)), []),
        (BootSpec(lifecycle=Lifecycle(require_outputs="written")), ['require_outputs = "written"']),
        (BootSpec(lifecycle=Lifecycle(prune=Prune(after=1))), []),
        (BootSpec(copy_exclude=("a",)), ["copy_exclude"]),
        (BootSpec(copy_exclude=("a",), lifecycle=JOB), []),
    ],
)
def test_settings_need_all_of_their_options(boot, options):
    assert required_boot_options(boot) == options
