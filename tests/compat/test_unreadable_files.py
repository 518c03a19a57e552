"""A run outlasts a table, host file or env file that can no longer be read."""

import os
import signal

import pytest

from tests.compat.runs import Place, until
from tests.kits.releases import released_build

pytestmark = [pytest.mark.process, pytest.mark.real_start]

SECRET = "made-up-token"
TEXTS = {
    "rows.csv": "n,word\na,é\nb,ü\nc,ß\n",
    "hosts": "lab slots=2  # café\n",
    ".env": f"TOKEN={SECRET}\nPLACE=café\n",
}
JOB = """
[groups.w]
command = '''
echo "$n $word" >> @PLACE@/ran
echo "before $TOKEN"
until [ -e @PLACE@/$n.ends ]; do sleep 0.1; done
echo "after $TOKEN"
'''
matrix = "rows.csv"
parallel = 1
env_file = ".env"
"""
ON_HOSTS = 'provider = "lab"\n[providers.lab]\nkind = "ssh"\nhosts_file = "hosts"\n'
SSH = """#!/bin/sh
# Connects nowhere: the host is this machine with another state directory.
for word; do
  if [ "$word" = -G ]; then exec printf 'hostname lab.invalid\\nport 22\\nuser ada\\n'; fi
done
XDG_STATE_HOME="@PLACE@/lab" HOME="@PLACE@" exec sh -c "$word"
"""
EACH_ROW_ONCE = ["a é", "b ü", "c ß"]


@pytest.fixture
def place(tmp_path):
    with Place(tmp_path) as place:
        yield place


def interrupt_and_spoil(place, file):
    """Leave a run of the last release without its reconciler, and then save `file` as UTF-16.

    The task a has succeeded, b runs and c is queued.
    """
    for name, text in TEXTS.items():
        place.write(name, text)
    place.write("cluster.toml", f'name = "sweep"\n{JOB}{ON_HOSTS * (file == "hosts")}')
    place.write("a.ends", "")
    place.write("bin/ssh", SSH)
    (place.path / "bin/ssh").chmod(0o700)
    place.env["PATH"] = f"{place.path / 'bin'}:{os.environ['PATH']}"
    place.ask("up -d", build=released_build())
    until(lambda: ("w-1", "before ***") in place.said(), "the start of b")
    until(lambda: states(place) == ["succeeded", "running", "queued"], "b to run")
    os.kill(place.one("status", "status")["run"]["pid"], signal.SIGTERM)
    until(lambda: place.one("ps", "runs")["runs"][0]["pid"] is None, "the reconciler's end")
    (place.path / file).write_text(TEXTS[file], "utf-16")


def states(place):
    return [row["state"] for row in place.one("results", "results")["rows"]]


def command(place, *words, code=0):
    """Return what a subcommand prints on stdout and stderr."""
    program = (
        "import os, sys; os.dup2(1, 2); os.execv(sys.executable, sys.orig_argv[:1] + sys.argv[1:])"
    )
    return place.python("-c", program, "-m", "cluster_reconciler", *words, code=code)


def finish(place):
    place.write("b.ends", "")
    place.write("c.ends", "")
    place.ask("wait")


def assert_no_secret_is_shown(place):
    stored = (file.read_bytes() for file in place.state.rglob("*") if file.is_file())
    shown = b"".join([command(place, "logs").encode(), *stored])
    assert SECRET.encode() not in shown
    assert ("w-1", "after ***") in place.said()


@pytest.mark.parametrize("file", ["rows.csv", "hosts"])
def test_a_takeover_goes_on_with_what_the_run_has_read(place, file):
    interrupt_and_spoil(place, file)

    said = command(place, "up", "-d")
    finish(place)

    assert (file in said, "UTF-8" in said) == (True, True)
    assert place.lines("ran") == EACH_ROW_ONCE
    assert states(place) == ["succeeded"] * 3
    assert "stale" not in command(place, "results")
    assert_no_secret_is_shown(place)

    place.write(file, TEXTS[file])

    place.ask("up --stale --once")
    assert place.lines("ran") == EACH_ROW_ONCE


def test_an_edit_in_a_refused_encoding_does_not_pass_for_unchanged(place):
    interrupt_and_spoil(place, "rows.csv")
    (place.path / "rows.csv").write_text(TEXTS["rows.csv"] + "d,à\n", "utf-16")

    refusal = command(place, "up", "-d", "--stale", code=2)

    assert "not UTF-8 text" in refusal
    assert place.lines("ran") == EACH_ROW_ONCE[:2]


def test_a_job_runs_on_until_its_env_file_is_saved_again(place):
    interrupt_and_spoil(place, ".env")

    # Without the file's secrets, the reconciler could not mask the output of b.
    refusal = command(place, "up", "-d", code=2)
    place.write(".env", TEXTS[".env"])
    place.ask("up -d")
    finish(place)

    assert ".env, line 1: the file is not UTF-8 text; save the file as UTF-8" in refusal
    assert SECRET not in refusal
    assert place.lines("ran") == EACH_ROW_ONCE
    assert "stale" not in command(place, "results")
    assert_no_secret_is_shown(place)


@pytest.mark.parametrize("file", TEXTS)
def test_a_run_can_be_inspected_and_ended_without_a_takeover(place, file):
    interrupt_and_spoil(place, file)

    assert "1 of 3 jobs succeeded" in command(place, "status", code=1)
    assert "no reconciler manages run sweep" in command(place, "wait", code=1)
    assert ("w-1", "before ***") in place.said()
    assert "nothing is left" in command(place, "down")

    assert states(place) == ["succeeded", "stopped", "stopped"]
    assert "stale" not in command(place, "results")
    assert place.lines("ran") == EACH_ROW_ONCE[:2]
