"""A pytest plug-in with which CI runs a subset of the selected tests.

`--first-cases` runs the first case of each file, so put a file's main scenario first.  Starting a
cluster costs too much for one case, so Slurm and Kubernetes run only the tests in `WHOLE_TASKS`.

`--shard 2/4` runs the second of four parts.  A file is never split, since its tests share servers.
"""

from argparse import ArgumentTypeError

import pytest

WHOLE_TASKS = "tests/end_to_end/schedulers/test_every_kind.py"
FOLDERS_WITH_CLUSTERS = (
    "tests/end_to_end/schedulers/",
    "tests/executors/providers/kubernetes/",
    "tests/executors/providers/slurm/",
)


def pytest_addoption(parser):
    parser.addoption("--first-cases", action="store_true", help="run the first case of each file")
    parser.addoption("--shard", type=_parse_shard, metavar="K/N", help="run part K of N")
    parser.addoption("--no-scans", action="store_true", help="leave out the scans of the source")


def _parse_shard(text):
    number, count = map(int, text.split("/"))
    if not 1 <= number <= count:
        raise ArgumentTypeError(f"there is no part {number} of {count}")
    return number, count


def _first_cases(items):
    seen = set()
    for item in items:
        is_server_test = item.get_closest_marker("server")
        needs_cluster = is_server_test and item.nodeid.startswith(FOLDERS_WITH_CLUSTERS)
        if item.nodeid.startswith(WHOLE_TASKS) or (item.path not in seen and not needs_cluster):
            seen.add(item.path)
            yield item


def _shard(items, number, count):
    """Deal out the files in turn.  `suites.py` has sorted them by time, so the parts are similar."""
    files = list(dict.fromkeys(item.path for item in items))
    own_files = set(files[number - 1 :: count])
    return [item for item in items if item.path in own_files]


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    chosen = items
    if config.option.no_scans:
        chosen = [item for item in chosen if not item.get_closest_marker("scan")]
    if config.option.first_cases:
        chosen = list(_first_cases(chosen))
    if config.option.shard:
        chosen = _shard(chosen, *config.option.shard)
    config.hook.pytest_deselected(items=list(set(items) - set(chosen)))
    items[:] = chosen
