"""The table of troubles has a column for every remote kind, and no empty cell."""

import inspect
import re
from pathlib import Path

import pytest

from cluster_reconciler.executors.kinds import BUILT_IN
from tests.kits.troubles.clouds import Ec2, Vast
from tests.kits.troubles.kubernetes import Kubernetes
from tests.kits.troubles.plug_in import PlugIn
from tests.kits.troubles.site import Impossible
from tests.kits.troubles.slurm import Slurm, SlurmWithSharedDisk
from tests.kits.troubles.ssh import Ssh
from tests.kits.troubles.table import TROUBLES

COLUMNS = {column.kind: column for column in (Ssh, Slurm, Kubernetes, Vast, Ec2)}
EXEMPT = {
    "process": "its nodes run on this computer, with no network or machine to lose",
    "docker": "it does not use the layer of the remote kinds, and keeps its own rules",
}


def empty_cells(column):
    def is_filled(entry):
        return bool(entry.reason) if isinstance(entry, Impossible) else inspect.isfunction(entry)

    entries = {trouble: getattr(column, lever, None) for trouble, lever in TROUBLES.items()}
    return [trouble.__name__ for trouble, entry in entries.items() if not is_filled(entry)]


def test_every_built_in_kind_has_a_column_or_a_reason_why_not():
    assert sorted([*COLUMNS, *EXEMPT]) == sorted(BUILT_IN)


@pytest.mark.parametrize("column", [*COLUMNS.values(), SlurmWithSharedDisk, PlugIn])
def test_a_column_has_a_lever_or_a_reason_for_every_trouble(column):
    assert empty_cells(column) == []


@pytest.mark.parametrize("entry", [None, Impossible("")], ids=["nothing", "no reason"])
def test_a_cell_without_a_lever_or_a_reason_is_found(entry):
    column = type("Incomplete", (Vast,), {"move": entry})

    assert empty_cells(column) == ["a_result_is_fetched_from_the_new_address_of_its_machine"]


@pytest.mark.parametrize("kind", COLUMNS)
def test_a_test_file_runs_the_cells_of_each_column(kind):
    source = Path(__file__).with_name(f"test_{kind}.py").read_text()

    assert f"cells({COLUMNS[kind].__name__}," in source


@pytest.mark.parametrize("kind", BUILT_IN)
def test_every_built_in_kind_has_the_rows_of_the_users_absence(kind):
    source = Path(__file__).with_name(f"test_{'local' if kind in EXEMPT else kind}.py").read_text()

    assert re.search(rf"(?i)with {kind}\(.*\n.*\n? *night\(", source)
