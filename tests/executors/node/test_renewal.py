"""Renewals that are cut off between two files, or whose records are missing."""

import os
import time
from pathlib import Path

import pytest

from cluster_reconciler.executors.node.spare_inputs import record_originals, spare_inputs
from cluster_reconciler.executors.node.trees.delivery import INPUTS, copy_file, deliver
from cluster_reconciler.executors.node.trees.renewal import plan_renewal, renew, unfinished_renewal
from cluster_reconciler.executors.providers.common.renewing import list_renewed_files
from cluster_reconciler.executors.sources.code import inputs_tree
from cluster_reconciler.messages import BootSpec, LifeSpec
from tests.kits.waiting import until


class Node:
    def __init__(self, place):
        self.data, self.folder, self.work = place / "data", place / "node", place / "node/work"
        self.data.mkdir()
        self.folder.mkdir()
        self.write(a="1", b="1", c="1")
        self.life = LifeSpec(1, named_inputs={"data": str(self.data)}, renewed=("data",))
        deliver(inputs_tree(self.life), str(self.folder), str(self.work), "all", INPUTS)

    def write(self, **files):
        for name, text in files.items():
            (self.data / name).write_text(text)

    def renew(self, make=copy_file):
        new = list_renewed_files(self.life, BootSpec(start_swactor_command="true"))
        plan = plan_renewal(str(self.folder), str(self.work), new.scope, new.tree.entries, {})
        plan.raise_for_conflicts()
        renew(plan, new.tree, str(self.folder), str(self.work), make)

    def files(self):
        return {file.name: file.read_text() for file in (self.work / "data").iterdir()}


@pytest.fixture
def node(tmp_path):
    return Node(tmp_path)


def test_a_half_written_file_is_not_taken_for_the_services(node):
    def fail_at_b(entry, source, full):
        copy_file(entry, source, full)
        if entry.path == "data/b":
            os.truncate(full, 1)
            raise OSError("killed")

    node.write(a="22", b="22", c="22")
    with pytest.raises(OSError, match="killed"):
        node.renew(fail_at_b)
    assert unfinished_renewal(str(node.folder)) == ["data"]

    node.renew()

    assert node.files() == {"a": "22", "b": "22", "c": "22"}
    assert unfinished_renewal(str(node.folder)) == []


def test_without_a_record_of_the_entries_nothing_is_replaced(node):
    (node.folder / "inputs.entries").unlink()
    node.write(a="22", b="22", c="22", d="22")

    with pytest.raises(OSError, match="no record of its inputs; use `restart --new-machine`"):
        node.renew()

    assert node.files() == {"a": "1", "b": "1", "c": "1"}


def test_a_file_that_the_service_has_rewritten_is_no_spare_copy_after_a_renewal(node, monkeypatch):
    # given a rewrite that keeps the size and the date
    monkeypatch.setattr(
        "cluster_reconciler.executors.node.spare_inputs._hides_mapped_writes", lambda _: False
    )
    record_originals(str(node.folder), [""])
    file = node.work / "data/a"
    date, delivered = file.stat().st_mtime_ns, Path(node.folder, "inputs.entries").stat()

    def rewrite():
        file.write_text("2")
        os.utime(file, ns=(time.time_ns(), date))
        return file.stat().st_ctime_ns > delivered.st_mtime_ns

    until(rewrite)

    # when
    node.write(b="22")
    node.renew()

    # then
    assert spare_inputs(str(node.folder), str(node.work), str(node.folder)) == {"data/b", "data/c"}


def test_the_bytecode_beside_an_input_that_is_one_module_is_removed_when_it_changes(node):
    node.write(**{"lib.py": "1"})
    inputs = {"lib.py": str(node.data / "lib.py")}
    node.life = LifeSpec(2, named_inputs=inputs, renewed=("lib.py",))
    node.renew()
    (cache := node.work / "__pycache__").mkdir()
    (cache / "lib.pyc").touch()
    node.renew()
    assert cache.exists()

    node.write(**{"lib.py": "22"})
    node.renew()

    assert not cache.exists()
