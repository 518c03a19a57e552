"""A forked program gets what a new one gets, or it is not forked."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.kits.forks.client import ForkingPopen
from tests.kits.waiting import DEADLINE_S

pytestmark = [pytest.mark.process, pytest.mark.forked_scripts]

REPORT = """
import atexit, json, os, sys, time
def in_proc(name):
    with open(f"/proc/self/{name}") as file:
        return file.read().rstrip("\\0").split("\\0")
atexit.register(print, "at exit", file=sys.stderr)
print(json.dumps({
    "is_forked": "cluster_reconciler" in sys.modules,
    "script": [__name__, __file__, sys.argv, sys.path, in_proc("cmdline")],
    "variables": [dict(os.environ), in_proc("environ"), time.tzname],
    "process": [os.getcwd(), os.getsid(0) == os.getpid(), os.umask(0), sys.stdin.read()],
}))
sys.exit(3)
"""


@pytest.fixture(autouse=True)
def own_folder(tmp_path, monkeypatch):
    if not ForkingPopen.forks_commands:
        pytest.skip("this run forks nothing")
    monkeypatch.chdir(tmp_path)


def script(text):
    Path("script.py").write_text(text)
    return [sys.executable, "script.py", "two words"]


def report(**options):
    done = subprocess.run(
        script(REPORT), input="typed", capture_output=True, text=True, check=False, **options
    )
    assert (done.returncode, done.stderr) == (3, "at exit\n")
    return json.loads(done.stdout)


def test_a_forked_program_sees_the_same_as_a_new_one(monkeypatch):
    options = {"env": os.environ | {"TZ": "JST-9"}, "start_new_session": True}

    forked = report(**options)
    monkeypatch.setattr(ForkingPopen, "forks_commands", False)
    new = report(**options)

    assert (forked.pop("is_forked"), new.pop("is_forked")) == (True, False)
    assert forked == new


def test_another_python_path_or_umask_needs_a_real_start():
    assert not report(env=os.environ | {"PYTHONPATH": "old"})["is_forked"]

    before = os.umask(0o077)
    try:
        assert not report()["is_forked"]
    finally:
        os.umask(before)


def test_a_forked_program_that_raises_fails_with_its_traceback():
    done = subprocess.run(script("1 / 0"), capture_output=True, text=True, check=False)

    assert done.returncode == 1 and "ZeroDivisionError" in done.stderr


def test_a_forked_program_runs_until_it_is_killed():
    with subprocess.Popen(script("input()"), stdin=subprocess.PIPE) as process:
        assert process.poll() is None

        process.kill()

        assert process.wait(DEADLINE_S) == -signal.SIGKILL
