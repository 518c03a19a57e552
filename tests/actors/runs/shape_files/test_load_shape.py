"""A program loads a shape file as the command line does."""

import pickle
import subprocess
import sys

import pytest
from msgspec.structs import replace

from cluster_reconciler import ShapeFileError, load_shape
from cluster_reconciler.actors.runs.manager import run_identity
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from cluster_reconciler.messages import ShapeError

WITH_A_WARNING = 'name = "a"\n[groups.w]\ncommand = "sleep 60"\nenv = { DATA = "~/data" }\n'


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "fresh"))
    path = tmp_path / "cluster.toml"
    path.write_text(WITH_A_WARNING)
    return path


def test_loading_a_shape_file_before_its_first_run_gives_the_same_run_id_as_starting_it(file):
    first = load_shape(file)

    assert first.shape == load(str(file), starts=True).loaded.shape


def test_warnings_from_loading_a_shape_file_are_returned_but_not_stored_with_the_run(file):
    loaded = load_shape(file)

    assert [each.path for each in loaded.warnings] == ["groups.w.env.DATA"]
    assert not run_identity.normalize_for_storage(loaded).warnings
    assert run_identity.is_unedited_file(
        run_identity.normalize_for_storage(load(str(file)).loaded), loaded
    )


def test_each_value_of_require_outputs_is_an_edit(file):
    def loaded(keys=""):
        file.write_text(f'[groups.w]\ncommand = "true"\noutputs = ["a"]\n{keys}')
        return run_identity.normalize_for_storage(load_shape(file))

    plain, lenient = loaded(), loaded("require_outputs = false")

    assert not run_identity.is_unedited_file(plain, lenient)
    assert not run_identity.is_unedited_file(lenient, plain)
    assert not run_identity.is_unedited_file(plain, loaded("require_outputs = true"))


def test_a_file_is_unedited_for_a_run_that_was_stored_without_the_newer_defaults(file):
    (file.parent / "app").mkdir()
    job = '[groups.job]\ncommand = "true"\nrestart = "never"\ncopy = "app"\n'
    file.write_text(f'{job}[groups.web]\ncommand = "sleep 9"\n')
    given = run_identity.normalize_for_storage(load_shape(file))
    old = tuple(group.without_new_defaults() for group in given.shape.groups)
    assert not any(group in given.shape.groups for group in old)

    for groups in old, tuple(group.with_default_pace() for group in old):
        stored = replace(given, shape=replace(given.shape, groups=groups), default_kinds=None)
        assert run_identity.is_unedited_file(stored, given)
        assert not run_identity.is_unedited_file(given, stored)


@pytest.mark.process
def test_an_invalid_shape_file_raises_a_picklable_error_matching_the_validate_commands_output(
    file,
):
    file.write_text(f"{WITH_A_WARNING}cuont = 2\nstop_time = true\n")
    command = [sys.executable, "-m", "cluster_reconciler", "validate", file]
    printed = subprocess.run(command, capture_output=True, text=True, check=False).stdout

    with pytest.raises(ShapeError) as raised:
        load_shape(file)

    error = pickle.loads(pickle.dumps(raised.value))
    assert isinstance(error, ShapeFileError)
    assert f"{error}\n" == printed
    assert (len(error.faults), len(error.warnings)) == (3, 0)
