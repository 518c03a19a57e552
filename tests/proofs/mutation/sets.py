"""What is mutated together, and which tests have to notice.

The first tests are fast and near; what survives them meets the slower ones.
"""

from msgspec import Struct

from tests.proofs.files import ROOT, tests_matching

SOURCES = ROOT / "src" / "cluster_reconciler"
"""They lie there in the copy in which mutants run."""


class MutationSet(Struct, frozen=True):
    """Files, as `decider/node.py`, and the tests of two stages."""

    files: tuple[str, ...]
    tests: tuple[str, ...]
    second: tuple[str, ...] = ()


def _tests(*patterns, without=()):
    found = tests_matching(*patterns)
    found = dict.fromkeys(path for path in found if not any(map(path.match, without)))
    return tuple(str(path.relative_to(ROOT)) for path in found)


def _files(*patterns):
    found = [path for one in patterns for path in sorted(SOURCES.glob(one))]
    return tuple(str(path.relative_to(SOURCES)) for path in found if path.stem != "__init__")


_DECIDER = ("decider/test_*.py", "decider/*/test_*.py")
_WALK, _RANDOM = "decider/test_walk.py", "decider/test_random.py"
_INCREMENTAL, _TRACES = "decider/test_incremental.py", "test_lifecycle_traces.py"
_STEPPED = ("test_stepping_kit.py", "test_planning.py", "test_driver_dies.py")
_THREADS = ("operations/test_threads.py",)
"""Its tests wait for what a mutant may never do."""
_CLUSTERS = _tests("test_lifecycle_*.py", "test_world_*.py")
DESELECT = (
    "tests/decider/test_random.py::test_planning_does_not_depend_on_the_python_hash_seed",
    "tests/decider/invariants/test_complete.py",
)
"""Tests that start processes, or read the sources: no mutant reaches them."""

SETS = {
    "decider": MutationSet(
        files=_files(
            "decider/*.py",
            "decider/folding/*.py",
            "decider/orders/*.py",
            "decider/policies/*.py",
            "decider/policies/services/*.py",
            "messages/freshness.py",
            "messages/retry_policy.py",
        ),
        tests=_tests(
            "decider/lives/test_results.py",
            "decider/test_rows.py",
            "decider/test_reconcile.py",
            "test_retry.py",
            "decider/test_product.py",
            *_DECIDER,
            "test_shape.py",
            without=(_WALK, _RANDOM, _INCREMENTAL),
        ),
        second=(*_tests(_INCREMENTAL, _RANDOM, _WALK), *_CLUSTERS),
    ),
    "checks": MutationSet(
        files=_files("decider/invariants/*.py"),
        tests=_tests("decider/invariants/test_*.py", "decider/test_product.py"),
        second=(*_tests(*_DECIDER, without=(_WALK,)), *_CLUSTERS),
    ),
    "executors": MutationSet(
        files=tuple(
            f"executors/operations/{name}.py"
            for name in ("ledger", "provisioner", "executor", "routing")
        ),
        tests=_tests("operations/test_ledger.py", "operations/test_*.py", without=_THREADS),
        second=(*_tests(*_THREADS), *_CLUSTERS),
    ),
    "planning": MutationSet(
        files=("actors/driver/planning.py",),
        tests=_tests("test_planning_answers.py", "test_planning.py"),
        second=_tests("test_driver*.py", "test_status_lives.py"),
    ),
    "driver": MutationSet(
        files=("actors/driver/driver.py",),
        tests=_tests("test_driver*.py", "test_lifecycle_*.py", without=(_TRACES,)),
        second=_tests(*_STEPPED, "test_world_*.py", _TRACES),
    ),
}
