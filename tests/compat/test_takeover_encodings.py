"""Runs of 0.11.0 whose files are in an encoding that it read, and that is now refused."""

import os
import signal
import sys

import pytest

from tests.compat.runs import Place, until
from tests.kits.releases import released_build

pytestmark = [pytest.mark.process, pytest.mark.real_start]

SECRET, PASSWORD = "made-up-token", "made-up-password"
TEXTS = {
    "rows.csv": "n,word\na,é\nb,ü\nc,ß\n",
    "hosts": "lab slots=2  # café\n",
    ".env": f"TOKEN={SECRET}\nPLACE=café\n",
    "requirements.txt": f"--no-index  # café\n--extra-index-url https://me:{PASSWORD}@127.0.0.1:9\n",
}
JOB = """
[groups.w]
command = '''
echo "$n $word" >> @PLACE@/ran
echo "before $TOKEN"
until [ -e @PLACE@/$n.ends ]; do sleep 0.1; done
echo "after $TOKEN"
[ ! -e @PLACE@/installs ] || tr -d '\\000' < @PLACE@/requirements.txt | tail -n 2
'''
matrix = "rows.csv"
parallel = 1
env_file = ".env"
"""
MORE_KEYS = {
    "hosts": 'provider = "lab"\n[providers.lab]\nkind = "ssh"\nhosts_file = "hosts"\n',
    "requirements.txt": 'requirements = "requirements.txt"\n',
}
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


def interrupt_old_run(place, file, encoding):
    """Leave a run of 0.11.0 without its reconciler: a has succeeded, b runs and c is queued."""
    for name, text in TEXTS.items():
        (place.path / name).write_text(text, encoding if name == file else "utf-8")
    place.write("cluster.toml", f'name = "sweep"\n{JOB}{MORE_KEYS.get(file, "")}')
    place.write("a.ends", "")
    if file == "requirements.txt":
        place.write("installs", "")  # The job then prints the URL with the password.
    place.write("bin/ssh", SSH)
    (place.path / "bin/ssh").chmod(0o700)
    # Offer uv, which builds an environment much faster than pip.
    programs = os.path.dirname(sys.executable)
    place.env["PATH"] = f"{place.path / 'bin'}:{programs}:{os.environ['PATH']}"
    old = released_build("eccc0e8e")
    place.ask("up -d", build=old)
    until(lambda: ("w-1", "before ***") in place.said(), "the start of b")
    until(lambda: states(place) == ["succeeded", "running", "queued"], "b to run")
    os.kill(place.one("status", "status")["run"]["pid"], signal.SIGTERM)
    until(lambda: place.one("ps", "runs")["runs"][0]["pid"] is None, "the reconciler's end")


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
    assert (SECRET.encode() in shown, PASSWORD.encode() in shown) == (False, False)
    assert ("w-1", "after ***") in place.said()


@pytest.mark.parametrize(
    ("file", "encoding"),
    [
        ("rows.csv", "utf-16"),
        ("rows.csv", "cp1252"),
        ("hosts", "utf-16"),
        ("requirements.txt", "utf-16"),
        ("requirements.txt", "cp1252"),
    ],
)
def test_a_takeover_goes_on_with_what_the_run_has_read(place, file, encoding):
    interrupt_old_run(place, file, encoding)

    said = command(place, "up", "-d")
    finish(place)

    assert (file in said, "UTF-8" in said) == (True, True)
    assert place.lines("ran") == EACH_ROW_ONCE
    assert states(place) == ["succeeded"] * 3
    assert "stale" not in command(place, "results")
    assert_no_secret_is_shown(place)

    place.write(file, TEXTS[file])

    # The digest of `requirements` is that of their bytes.
    if file == "requirements.txt":
        assert command(place, "logs", "w-2").count("https://me:***@") == 1
        assert command(place, "results").count("stale: the requirements have changed") == 3
    else:
        place.ask("up --stale --once")
        assert place.lines("ran") == EACH_ROW_ONCE


@pytest.mark.parametrize(("file", "line"), [("rows.csv", "d,à\n"), ("requirements.txt", "six\n")])
def test_an_edit_in_a_refused_encoding_does_not_pass_for_unchanged(place, file, line):
    interrupt_old_run(place, file, "utf-16")
    (place.path / file).write_text(TEXTS[file] + line, "utf-16")

    refusal = command(place, "up", "-d", "--stale", code=2)

    assert "not UTF-8 text" in refusal
    assert place.lines("ran") == EACH_ROW_ONCE[:2]


def test_a_job_runs_on_until_its_env_file_is_saved_again(place):
    interrupt_old_run(place, ".env", "utf-16")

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
    interrupt_old_run(place, file, "utf-16")

    assert "1 of 3 jobs succeeded" in command(place, "status", code=1)
    assert "no reconciler manages run sweep" in command(place, "wait", code=1)
    assert ("w-1", "before ***") in place.said()
    assert "nothing is left" in command(place, "down")

    assert states(place) == ["succeeded", "stopped", "stopped"]
    assert "stale" not in command(place, "results")
    assert place.lines("ran") == EACH_ROW_ONCE[:2]
