"""A call on a rented machine notices the files that it lacks, and runs again after an edit."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.kits.waiting import DEADLINE_S

pytestmark = [pytest.mark.process, pytest.mark.server, pytest.mark.timeout(600)]

SCRIPT = """
import glob, os, sys
from cluster_reconciler import ClusterExecutor

def read(name):
    return [open(path).read() for path in glob.glob(f"shards/{name}*.csv")], os.urandom(4).hex()

keys = dict(resume=True, provider="vast", accept_price=True) | eval(sys.argv[1])
with ClusterExecutor("sum", **keys) as pool:
    for call in [pool.submit(read, name) for name in "ab"]:
        print(repr(call.exception() or call.result()))
"""
COPY = {"copy": ".", "copy_exclude": ["/state"]}
"""The state directory is in the project here, and has the key of the rented machines."""


@pytest.fixture(autouse=True)
def project(vast):
    Path("sum.py").write_text(SCRIPT)
    Path("shards").mkdir()
    for name in "ab":
        Path(f"shards/{name}.csv").write_text("old")


def start(**keys):
    """Run the script, and return the lines about its two calls, and its warnings."""
    words = [sys.executable, "sum.py", repr(keys)]
    done = subprocess.run(words, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines(), done.stderr


def test_a_glob_fails_without_copy_and_with_it_only_the_call_of_an_edited_file_repeats():
    (a, _), _ = start()
    assert a.startswith("CallError") and "found no shards/a*.csv" in a and 'copy="."' in a

    first, said = start(**COPY)
    assert all("['old']" in line for line in first) and "2 repeated (files were missing)" in said

    Path("notes.md").write_text("no call reads this")
    assert start(**COPY)[0] == first

    Path("shards/b.csv").write_text("new")
    (a, b), said = start(**COPY)

    assert a == first[0] and "['new']" in b
    assert "1 repeated (shards/b.csv has changed)" in said


@pytest.mark.proof
def test_a_changed_input_variable_or_requirement_repeats_the_calls_but_other_code_does_not():
    Path("code").mkdir()
    Path("requirements.txt").write_text("")
    keys = {"copy": "code", "inputs": {"shards": "shards"}, "requirements": "requirements.txt"}
    first, _ = start(**keys)

    Path("code/notes.md").write_text("no call reads this")
    assert start(**keys)[0] == first

    Path("shards/a.csv").write_text("new")
    second, _ = start(**keys)
    assert "['new']" in second[0]

    third, _ = start(**keys, env={"MODE": "fast"})
    assert not {*second} & {*third}

    Path("requirements.txt").write_text("--no-index\n")
    assert not {*third} & {*start(**keys, env={"MODE": "fast"})[0]}


@pytest.mark.parametrize(("before", "resume"), [({}, True), ({"copy": "code"}, "keep")])
def test_a_call_whose_glob_failed_runs_again_after_its_files_have_moved_into_copy(before, resume):
    Path("code").mkdir()
    Path("code/notes.md").write_text("no call reads this")
    assert all(line.startswith("CallError") for line in start(**before)[0])

    Path("shards").rename("code/shards")
    (a, b), said = start(copy="code", resume=resume)

    assert "['old']" in a and "['old']" in b, said
