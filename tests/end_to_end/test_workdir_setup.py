"""No current result in a `workdir` comes from a `setup` whose files were edited since."""

from pathlib import Path

import pytest

from tests.kits.waiting import until

pytestmark = pytest.mark.process

WAIT = "touch begun; until [ -e go ]; do sleep 0.05; done"
CURRENT = "run 0 of"


def start(user, command=f"{WAIT}; cp product out", keys="", setup="sh prep.sh"):
    Path("prep.sh").write_text("echo 1 > product; echo ran >> setups")
    job = f'workdir = "."\nsetup = "{setup}"\ncommand = "{command}"\noutputs = ["out"]\n{keys}'
    Path("cluster.toml").write_text(f"[groups.t]\n{job}")
    user("up -d")
    until(Path("begun").exists)


def edit_the_setup():
    Path("prep.sh").write_text("echo 22 > product; echo ran >> setups")


def restart(user):
    Path("begun").unlink()
    user("restart t")
    until(Path("begun").exists)


def finish(user, job="t-0"):
    Path("go").touch()
    user("wait")
    return Path(f"outputs/{job}/out").read_text().strip()


def test_a_restart_repeats_an_edited_setup_once(user):
    start(user)

    edit_the_setup()
    restart(user)
    restart(user)

    assert finish(user) == "22" and Path("setups").read_text().count("ran") == 2
    assert CURRENT in user("plan --stale")


def test_a_setup_that_rewrites_its_own_argument_is_not_repeated(user):
    Path("log").write_text("old")
    start(user, setup="sh prep.sh; echo new | tee log")

    restart(user)

    assert finish(user) == "1" and Path("setups").read_text().count("ran") == 1
    assert CURRENT in user("plan --stale")


def test_a_retry_with_the_old_setups_files_is_stale(user):
    start(user, f"if [ ! -e go ]; then {WAIT}; exit 1; fi; cp product out", "retries = 1")

    edit_the_setup()

    assert finish(user) == "1"
    assert "1 stale (prep.sh has changed)" in user("plan --stale")


def test_a_queued_task_runs_the_edited_setup_despite_reuse(user):
    start(user, keys="reuse = true\ncount = 2\nparallel = 1")

    edit_the_setup()

    assert finish(user, "t-1") == "22"
