"""A cluster that has ended is freed: no part of it keeps another one alive."""

import ast
import gc
import weakref

import pytest

from tests.kits.driver.driver_kit import World

MADE_ONCE = {"Row", "Column"}
"""Constants of their modules, from which no cluster can be reached."""


def test_a_simulated_cluster_is_garbage_collected_after_it_is_closed():
    world = World(2)
    world.run(5)
    assert world.cluster.converged
    parts = [weakref.ref(part) for part in (world, world.executors, world.provider)]
    world.close()
    del world
    gc.collect()
    assert [part() for part in parts] == [None] * 3


@pytest.mark.scan
def test_no_struct_that_can_hold_arbitrary_objects_opts_out_of_garbage_collection(repository):
    hidden = [
        f"{path.relative_to(repository)}: {node.name}"
        for package in ("actors", "decider", "executors", "messages")
        for path in sorted((repository / package).rglob("*.py"))
        if "gc=False" in (text := path.read_text(encoding="utf-8"))
        for node in ast.parse(text).body
        if isinstance(node, ast.ClassDef)
        and node.name not in MADE_ONCE
        and any(keyword.arg == "gc" for keyword in node.keywords)
        and any(
            word in ast.unparse(field.annotation)
            for field in node.body
            if isinstance(field, ast.AnnAssign)
            for word in ("Callable", "Future", "Sink", "Source", "object", "Any")
        )
    ]
    assert hidden == []
