"""A result says which software has made it."""

import os
import shutil
import subprocess

import pytest

from cluster_reconciler.actors.interfaces.cli.exit_codes import INVALID, JOBS_FAILED
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from tests.kits.conda_channel import micromamba, publish, write_environment
from tests.kits.waiting import until
from tests.kits.wheels import UV, wheel

pytestmark = pytest.mark.process

JOB = "command = 'tiny >seen'\noutputs = ['seen']\n"
MIXED = "the results of w were made with different software: tiny 1.0 (w-0) or 2.0 (w-1)"


@pytest.fixture(autouse=True)
def project(user, monkeypatch):
    """The project needs any release of `tiny`, of which there is only 1.0 so far."""
    wheel(user.folder / "index", "tiny", needs=["base"])
    wheel(user.folder / "index", "base")
    (user.folder / "requirements.txt").write_text(f"--no-index\n-f {user.folder}/index\ntiny\n")
    (user.folder / "bin").mkdir()
    (user.folder / "bin/uv").symlink_to(str(UV))
    monkeypatch.setenv("HOME", str(user.folder))
    monkeypatch.setenv("PATH", f"{user.folder}/bin:/usr/bin:/bin")


def write(user, keys, restart="never", file="requirements.txt"):
    (user.folder / "cluster.toml").write_text(
        f"name = 'job'\nretry.initial_delay = '20ms'\n[groups.w]\nrestart = '{restart}'\n"
        f"requirements = '{file}'\n{keys}"
    )


def release(user):
    """Publish a new release, which the next job gets, as it would on a new host."""
    wheel(user.folder / "index", "tiny", "2.0", needs=["base"])
    shutil.rmtree(default_state_dir() / "environments")


def tiny_of(user, folder):
    return user.json(f"origin {folder}")["packages"]["tiny"]


def test_kept_results_keep_their_versions_which_a_copy_can_install_again(user, monkeypatch):
    # given a sweep that has grown, and has got another folder, after a new release
    write(user, f"{JOB}matrix.n = [1]")
    user("up")
    release(user)
    write(user, f"{JOB}matrix.n = [1, 2]\noutputs_to = 'new'")
    assert MIXED in " ".join(user("up --resume").split())
    assert MIXED in " ".join(user("results").split())
    assert user.json("results w-1")["mixed_software"] == []

    # when somebody else gets only its files
    (user.folder / "copy").mkdir()
    subprocess.run(["cp", "-r", "new", "cluster.toml", "requirements.txt", "copy"], check=True)
    monkeypatch.chdir("copy")
    monkeypatch.setenv("XDG_STATE_HOME", str(user.folder / "other"))

    # then they see the same, and no result is stale
    table = user.json("results")
    assert (table["mixed_software"], table["stale"]) == ([MIXED], [])
    assert "tiny 1.0 (job@" in user.json("results --all")["mixed_software"][0]
    assert "package    tiny 2.0" in user("origin new/w-1")
    origin = user.json("origin new/w-0")
    assert origin["packages"] == {"base": "1.0", "tiny": "1.0"} and origin["image_id"] is None
    assert origin["python"] == subprocess.getoutput("python3 -V").split()[1]

    # and get the old release again
    (user.folder / "copy/pins.txt").write_text(user("origin --pins new/w-0"))
    install = "uv venv -q -p python3 v && uv pip install -q -p v --no-index -f ~/index -r pins.txt"
    assert subprocess.getoutput(f"{install} && v/bin/tiny") == "tiny 1.0"


def test_the_pins_of_a_conda_environment_give_the_old_release_again(user):
    # given a result, and a later one with a new release
    (user.folder / "bin/micromamba").symlink_to(micromamba())
    write_environment(user.folder)
    job = "command = 'ls $CONDA_PREFIX/conda-meta >seen'\noutputs = ['seen']\n"
    write(user, f"{job}matrix.n = [1]", file="environment.yml")
    user("up")
    publish(user.folder, "2.0")
    shutil.rmtree(default_state_dir() / "environments")
    write(user, f"{job}matrix.n = [1, 2]", file="environment.yml")
    assert "conda:greet 1.0=h0 (w-0) or 2.0=h0 (w-1)" in " ".join(user("up --resume").split())

    # when a job gets the pins of the first, with the user's own channel
    pins = user("origin --pins outputs/w-0").replace("conda-forge", f"file://{user.folder}/channel")
    (user.folder / "pins.yml").write_text(pins)
    write(user, f"{job}outputs_to = 'again'", file="pins.yml")
    user("up")

    assert "greet-1.0-h0" in (user.folder / "again/w-0/seen").read_text()


def test_jobs_without_outputs_that_end_while_the_reconciler_is_dead_have_their_software(user):
    write(user, "command = 'test $n = 1 || sleep 300 || true'\nmatrix.n = [1]")
    user("up")
    release(user)
    write(user, "command = 'test $n = 1 || sleep 300 || true'\nmatrix.n = [1, 2]")
    user("up -d --resume")
    [sleeper] = user.commands(1)

    user.kill()
    os.kill(sleeper, 9)
    until(lambda: not user.processes("sh"))

    assert MIXED in " ".join(user("up").split())


def test_a_retry_has_its_own_software(user):
    wheel(user.folder / "later", "tiny", "2.0")
    first = "mv ~/later/* ~/index; rm -r $VIRTUAL_ENV; exit 1"
    command = f"tiny >seen; grep 2.0 seen || {{ {first}; }}"
    write(user, f"command = '{command}'\noutputs = ['seen']", restart="on-failure")

    user("up")

    assert tiny_of(user, "outputs/w-0") == "2.0"


def test_a_job_that_changes_its_packages_has_no_software(user):
    write(user, "command = 'uv pip uninstall base 2>seen'\noutputs = ['seen']")

    user("up")

    assert user.json("origin outputs/w-0")["packages"] is None
    assert "no packages are recorded" in user("origin --pins outputs/w-0", INVALID)


def test_a_failed_job_has_its_software_until_the_list_is_edited(user):
    write(user, "command = 'tiny >seen; false'\noutputs = ['seen']\ncount = 2")
    user("up", JOBS_FAILED)
    assert tiny_of(user, "outputs/w-0") == "1.0"

    [kept] = user.folder.glob("outputs/.results/software/*")
    kept.write_text(kept.read_text().replace("1.0", "3.0"))

    assert user.json("origin outputs/w-0")["packages"] is None
