"""A call notices the files that it lacks, and runs again after an edit of those that it read."""

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.kits.exec_kit import provider_table
from tests.kits.variants import proofs
from tests.kits.waiting import DEADLINE_S

pytestmark = [pytest.mark.process, pytest.mark.timeout(400)]

SCRIPT = """
import glob, os, sys
from cluster_reconciler import ClusterExecutor

def read(name):
    print("begun")
    return [open(path).read() for path in glob.glob(f"shards/{name}*.csv")], os.urandom(4).hex()

with ClusterExecutor("sum", resume=True, provider=sys.argv[1], copy=sys.argv[2] or None) as pool:
    for call in [pool.submit(read, name) for name in "ab"]:
        print(call.exception() or call.result())
"""


def start(kind, copy):
    """Run the script, and return the lines about its two calls, and its warnings."""
    words = [sys.executable, "sum.py", kind, copy]
    done = subprocess.run(words, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines(), done.stderr


@pytest.mark.server
@pytest.mark.parametrize("kind", ["process", *proofs("ssh")])
def test_a_glob_fails_without_copy_and_with_it_only_the_call_of_an_edited_file_repeats(
    user, kind, tmp_path
):
    Path("sum.py").write_text(SCRIPT)
    Path("shards").mkdir()
    for name in "ab":
        Path(f"shards/{name}.csv").write_text("old")
    with ExitStack() as stack:
        table = provider_table(kind, tmp_path, stack) or "[providers.process]"
        Path("cluster.toml").write_text(table)

        (a, _), _ = start(kind, "")
        assert "found no shards/a*.csv" in a and 'copy="."' in a
        assert user("logs -r sum sum-0").count("begun\n") == 1

        first, _ = start(kind, ".")
        assert all("['old']" in line for line in first)

        Path("notes.md").write_text("no call reads this")
        assert start(kind, ".")[0] == first

        Path("shards/b.csv").write_text("new")
        (a, b), said = start(kind, ".")

    assert a == first[0] and "['new']" in b
    assert "1 repeated (shards/b.csv has changed)" in said
