"""With `install`, real nodes run the package of their own copy, and never an older one."""

import os
import shutil
import zipfile

import pytest

from cluster_reconciler.actors.interfaces.cli.exit_codes import JOBS_FAILED
from tests.kits.cli.fake_terminal import terminal
from tests.kits.clouds.vast_kit import project_at_vast
from tests.kits.lab_project import TRAIN, builds, models, offline, write_lab, write_wheels
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.variants import proofs
from tests.kits.waiting import until
from tests.kits.wheels import UV, index_of, wheel

__all__ = ["terminal"]

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]

KEYS = "copy = 'code'\ninstall = '.'\n"
RESULT = "restart = 'never'\noutputs = ['model.pt']\n"
JOB = f"command = '{TRAIN}'\n{RESULT}"
SERVICE = "command = 'lab-train; echo up; exec sleep 300'\nready.output = 'up'\n"
POOL = "reuse = true\nparallel = 1\nprovider = 'lab'\n"


@pytest.fixture(autouse=True)
def code(user, monkeypatch):
    """The project's folder.  Local nodes find uv, and have a home of their own."""
    write_lab(user.folder / "code")
    write_wheels(user.folder / "wheels")
    (user.folder / "bin").mkdir()
    (user.folder / "bin/uv").symlink_to(UV)
    monkeypatch.setenv("HOME", str(user.folder))
    monkeypatch.setenv("PATH", f"{user.folder}/bin:/usr/bin:/bin:/usr/sbin:/sbin")
    return user.folder / "code"


@pytest.fixture
def host(user, monkeypatch):
    monkeypatch.setenv("SSH_AUTH_SOCK", "")
    with Lab(user.folder / "lab", QUICK) as made:
        host = made.host()
        (user.folder / ".ssh").mkdir()
        shutil.copy(made.config, user.folder / ".ssh/config")
        yield host


@pytest.fixture
def lab(host):
    """The table of a provider whose host has uv."""
    (host.home / ".local/bin").mkdir(parents=True)
    (host.home / ".local/bin/uv").symlink_to(UV)
    return '[providers.lab]\nkind = "ssh"\nhosts = ["h0"]\n'


def write(user, keys):
    top = 'name = "job"\nretry = { initial_delay = "20ms" }\n[groups.w]\n'
    (user.folder / "cluster.toml").write_text(top + offline(user.folder / "wheels") + keys)


def in_one_line(text):
    return " ".join(text.split())


def write_index(folder):
    wheel(folder / "tiny", "tiny")
    (folder / "uv").mkdir()
    with zipfile.ZipFile(folder / "uv/uv-1-py3-none-any.whl", "w") as archive:
        archive.write(UV, "uv-1.data/scripts/uv")
        archive.writestr("uv-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: uv\nVersion: 1\n")
        archive.writestr("uv-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        archive.writestr("uv-1.dist-info/RECORD", "")
    return folder


def install_an_old_release(home):
    """Beside it is a torch, so that the environment borrows the host's packages."""
    old = "def main(): open('model.pt', 'w').write('old')\n"
    for minor in range(8, 20):
        for name in "lab", "torch":
            with zipfile.ZipFile(wheel(home / "wheels", name, code=old)) as archive:
                archive.extractall(home / f".local/lib/python3.{minor}/site-packages")
    (home / "bin").mkdir()
    (home / "bin/lab-train").write_text("#!/bin/sh\nprintf old >model.pt\n")
    (home / "bin/lab-train").chmod(0o755)
    (home / ".bashrc").write_text("export PATH=~/bin:$PATH\n")


@pytest.mark.server
def test_a_project_runs_on_a_bare_host_after_init_and_its_new_code_after_an_edit(user, code, host):
    with index_of(write_index(user.folder / "index")) as index:
        # given a host with only Python, pip, an index, and an old release of the project
        install_an_old_release(host.home)
        (host.home / ".pip").mkdir()
        settings = f"[global]\nindex-url = {index}\nextra-index-url = {index}\n"
        (host.home / ".pip/pip.conf").write_text(settings)
        os.chdir(code)

        # when
        user(f"init --job --host h0 --outputs model.pt -- {TRAIN}")
        said = user("up")

        # then
        assert models(code) == ["first 1.0"]
        assert "warning" not in said, said
        assert "runs 0 of 1" in user("up --stale")

        # when the code is edited, then it runs in the same environment
        write_lab(code, "second")
        user("up --stale")

    assert models(code) == ["second 1.0"]
    state = host.home / ".local/state/cluster-reconciler"
    assert len({file.resolve() for file in state.glob("environments/*/pyvenv.cfg")}) == 1
    assert [*state.glob("environments/tools/*/uv")]
    assert not [*state.glob("*/kept/*"), *host.places()]


@pytest.mark.server
def test_after_init_a_job_runs_the_projects_fork_of_a_requirement(user, lab):
    # given a project that requires `lab`, of which its wheels have another release
    project = user.folder / "project"
    write_lab(project / "third_party/fork")
    write_wheels(project / "wheels")
    wheel(project / "wheels", "lab", code="def main(): open('model.pt', 'w').write('old')")
    (project / "requirements.txt").write_text("--no-index\n--find-links wheels\nlab\n")
    os.chdir(project)

    command = f"cd third_party/fork && {TRAIN} && mv model.pt ../.."
    user(f"init --job --host h0 --outputs model.pt '{command}'")
    user("up")

    assert models(project) == ["first 1.0"]


def test_each_task_installs_its_own_copy_once_for_its_setup_and_all_its_tries(user, code):
    # given a host that has the environment
    write(user, KEYS + JOB)
    user("up")

    # when two tasks with edited code each need two tries
    write_lab(code, "second")
    job = f"command = '[ -e model.pt ] || ! {TRAIN}'\nrestart = 'on-failure'\nsetup = 'lab-train'\n"
    write(user, f"{KEYS}{job}outputs = ['model.pt']\ncount = 2")
    user("up")

    # then
    assert models(user.folder) == ["second 1.0"] * 2
    assert builds(user.folder, "second") == 2
    assert "of the repository" in (code / "src/lab/_version.py").read_text()


def test_a_restart_installs_new_code_and_dependencies_until_the_key_is_removed(user, code):
    write(user, KEYS + SERVICE)
    user("up -d")

    write_lab(code, "second", needs=["tiny==2.0"])
    user("restart w")
    assert user("exec w-0 -- lab-train") == "second 2.0\n"
    user("restart w")
    count = builds(user.folder, "second")

    write(user, f"{KEYS}{SERVICE}env.CFLAGS = '-O3'")
    user("apply --yes")
    assert builds(user.folder, "second") == count + 1

    (user.folder / "requirements.txt").write_text("tiny\n")
    keys = "copy = 'code'\nrequirements = 'requirements.txt'\n"
    write(user, keys + SERVICE.replace("lab-train; ", ""))
    user("apply --yes")
    user("exec w-0 -- sh -c 'tiny && ! command -v lab-train && ! ls ../layer src/lab/speed.so'")
    user("down")


def test_the_packages_of_a_setup_stay_when_new_code_is_installed(user, code):
    write(user, f"{KEYS}{SERVICE}setup = 'uv pip install tiny==2.0'")
    user("up -d")

    write_lab(code, "second", needs=["tiny==1.0", "tiny_helper==1.0"])
    user("restart w")

    assert user("exec w-0 -- sh -c 'lab-train; tiny_helper'") == "second 2.0\ntiny_helper 1.0\n"
    user("down")


@pytest.mark.proof
def test_the_build_of_new_code_may_outlast_join_timeout(user, code):
    write(user, f"{KEYS}command = 'exec sleep 300'")
    file = user.folder / "cluster.toml"
    file.write_text(file.read_text().replace("retry = {", 'retry = { join_timeout = "4s",'))
    user("up -d")

    with (code / "backend.py").open("a") as backend:
        backend.write("import time; time.sleep(5)\n")

    assert "join_timeout" not in user("restart w")
    user("down")


def test_a_failed_build_gives_one_error_with_its_cause(user, code, terminal):
    write_lab(code, "broken")
    write(user, f"{KEYS}command = 'lab-train'\nrestart = 'on-failure'\nretries = 1\ncount = 2")

    progress = in_one_line(user("up", JOBS_FAILED).partition("NODE")[0])

    assert progress.count("lacks a semicolon") == 1, progress
    assert "could not install the packages of `install`" in progress
    assert "`requirements`" not in progress


def test_a_build_that_needs_the_setup_is_told_the_order(user, code):
    (code / "backend.py").write_text("open('generated.h')")
    write(user, f"{KEYS}{JOB}setup = 'touch generated.h'")

    said = in_one_line(user("up", JOBS_FAILED))

    assert "'generated.h'; `install` runs before `setup`" in said and "pip install -e ." in said


def test_the_status_names_install_during_the_build(user, code):
    (code / "backend.py").write_text("import os\nos.system('exec sleep 300')")
    write(user, KEYS + JOB)

    user("up -d --no-wait")
    user.commands(1)

    until(lambda: "its Python environment with `install`" in in_one_line(user("status")))
    user("down")


@pytest.mark.server
@pytest.mark.parametrize("again", ["restart w", *proofs("up")])
def test_a_reused_machine_installs_once_and_again_after_an_edit(user, code, host, lab, again):
    # given
    write(user, f"{KEYS}{JOB}{POOL}count = 3\nsetup = 'lab-train'\nidle_timeout = '10m'\n{lab}")
    said = user("up")
    machines = host.places()

    # when
    write_lab(code, "second")
    said += user(again) + user("wait") + user("events")

    # then
    assert models(user.folder) == ["second 1.0"] * 3
    assert (builds(host.home, "second"), host.places()) == (1, machines)
    said += user("down")
    assert "speed.so" not in said and "build/log" not in said, said


@pytest.mark.server
@pytest.mark.parametrize(
    "harm", ["echo >>backend.py", *proofs("rm -r build src/lab/*.so", "echo >src/lab/_version.py")]
)
def test_a_task_that_spoils_the_build_costs_neither_the_next_nor_the_machine(user, lab, harm):
    job = f"command = '{TRAIN} && {harm}'\nsetup = 'lab-train >>{user.folder}/setups'\n{RESULT}"
    write(user, f"{KEYS}{job}{POOL}count = 2\n{lab}")

    user("up")

    assert models(user.folder) == ["first 1.0"] * 2
    assert (user.folder / "setups").read_text() == "first 1.0\n"


@pytest.mark.server
def test_what_the_build_of_new_code_leaves_does_not_count_as_written(user, code, lab):
    job = "command = 'true'\nrestart = 'never'\noutputs = ['build']\nrequire_outputs = 'written'\n"
    write(user, f"{KEYS}{job}{POOL}idle_timeout = '10m'\n{lab}")
    user("up", JOBS_FAILED)

    (code / "README.md").write_text("This edit does not repeat the setup.")

    assert "build" in user("up", JOBS_FAILED)
    user("down")


@pytest.mark.server
@pytest.mark.proof
def test_a_reused_machine_runs_no_old_code_after_a_failed_build_and_recovers(user, code, lab):
    write(user, f"{KEYS}{JOB}{POOL}count = 2\nidle_timeout = '10m'\n{lab}")
    user("up")

    (code / "backend.py").write_text("raise RuntimeError('this backend is broken')")
    assert "this backend is broken" in in_one_line(user("up", JOBS_FAILED))
    write_lab(code, needs=["tiny==2.0"])
    user("up")

    assert models(user.folder) == ["first 2.0"] * 2
    user("down")


@pytest.mark.server
@pytest.mark.proof
def test_a_rented_machine_installs_the_project(user):
    (user.folder / "vast").mkdir()
    with project_at_vast(user.folder / "vast", speed=20, load=0.1, lag=0.1) as project:
        write_lab(project.folder / "code")
        write_wheels(project.folder / "wheels")
        (project.folder / "requirements.txt").write_text("--no-index\n--find-links wheels\ntiny\n")
        project.write(f"image = 'pytorch/pytorch'\nrequirements = 'requirements.txt'\n{KEYS}{JOB}")

        # Without uv, the machine installs pip into two environments, which is slow under load.
        exit_code, said = project.run("up", seconds=250)

        assert (exit_code, models(project.folder)) == (0, ["first 1.0"]), said


def test_the_log_of_a_rebuild_on_import_is_not_taken_for_a_result(user, code):
    # given a backend that makes a build folder, in which the job then writes a log
    [backend] = (file for file in code.rglob("*.py") if "def build_editable" in file.read_text())
    logs = "build/meson-logs"
    backend.write_text(f"{backend.read_text()}\nimport os; os.makedirs({logs!r}, exist_ok=True)")
    command = f"{TRAIN} && echo no work >{logs}/meson-python-build-log.txt"
    write(user, f"{KEYS}command = '{command}; echo 1 >build/score'\n{RESULT}")

    said = user("up")

    assert "build/score" in said and logs not in said
