"""`requirements` gives real nodes a Python environment, built by the real uv and pip."""

import json
import os
import shutil
import subprocess
import sys
import zipfile

import pytest

from cluster_reconciler import ClusterExecutor, Group, up
from cluster_reconciler.actors.interfaces.cli.exit_codes import JOBS_FAILED
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from tests.kits.cli.fake_terminal import terminal
from tests.kits.clouds.vast_kit import project_at_vast
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.wheels import OFFLINE, UV, wheel, write_requirements

__all__ = ["terminal"]

pytestmark = pytest.mark.process

KEY = 'requirements = "requirements.txt"\n'
REPORT = 'python -c "import sys, tiny; print(tiny.VERSION, sys.prefix)" >seen'
JOB = f"command = '{REPORT}'\nrestart = 'never'\noutputs = ['seen']\n"


@pytest.fixture(autouse=True)
def project(user, monkeypatch):
    """The nodes find uv, and have a home of their own."""
    assert UV, "install the extra `test`, which has uv"
    write_requirements(user.folder)
    (user.folder / "bin").mkdir()
    (user.folder / "bin/uv").symlink_to(UV)
    monkeypatch.setenv("HOME", str(user.folder))
    monkeypatch.setenv("PATH", f"{user.folder}/bin:/usr/bin:/bin:/usr/sbin:/sbin")


@pytest.fixture
def lab(user, monkeypatch):
    """The table of a provider with one SSH host."""
    monkeypatch.setenv("SSH_AUTH_SOCK", "")
    with Lab(user.folder / "lab", QUICK) as made:
        made.host()
        yield (
            '[providers.lab]\nkind = "ssh"\nhosts = ["h0"]\nslots = 3\nssh_config = "lab/config"\n'
            f'state_dir = "{user.folder}/far"\nenv.PATH = "{os.environ["PATH"]}"\n'
            f'env.HOME = "{user.folder}"\n'
        )


def write(user, keys):
    (user.folder / "cluster.toml").write_text(
        f'name = "job"\nretry = {{ initial_delay = "20ms" }}\n[groups.w]\n{keys}'
    )


def seen(folder):
    """Return the distinct versions and environments that the jobs have reported."""
    return {(*file.read_text().split(),) for file in folder.glob("outputs/w-*/seen")}


def environments(state=None):
    found = (state or default_state_dir()).glob("environments/*/pyvenv.cfg")
    return {file.parent.resolve() for file in found}


def hold_uv(user):
    """Make uv stop after it has installed, as long as the file `hold` exists."""
    (user.folder / "hold").touch()
    (user.folder / "bin/uv").unlink()
    (user.folder / "bin/uv").write_text(
        f'#!/bin/sh\n{UV} "$@" || exit\n[ $1 = pip ] && [ -e ~/hold ] || exit 0\nexec sleep 300\n'
    )
    (user.folder / "bin/uv").chmod(0o755)


def test_tasks_and_later_runs_share_one_environment_until_the_file_changes(user):
    # given three tasks that start at once, without `copy`
    write(user, f"{KEY}{JOB}count = 3\nsetup = 'tiny'\nverify = ['tiny']")
    assert user("up --logs").count("building the Python environment") == 1
    [first] = environments()
    assert seen(user.folder) == {("1.0", str(first))}

    # when they run again, then nothing is built
    assert "building" not in user("up --logs")
    assert "runs 0 of 3" in user("up --stale")

    # when the file changes, then the results are stale
    write_requirements(user.folder, "2.0")
    assert "runs 3 of 3" in user("up --stale")
    [second] = environments() - {first}
    assert seen(user.folder) == {("2.0", str(second))}


def test_an_environment_that_a_job_has_changed_is_kept_but_not_used_again(user):
    (user.folder / "change").write_text("uv pip install --no-index -f ~/wheels tiny==2.0")
    write(user, f"{KEY}{JOB}setup = 'sh ~/change'")
    user("up")
    [changed] = environments()
    assert seen(user.folder) == {("2.0", str(changed))}
    assert user.json("origin outputs/w-0")["packages"] == {"tiny": "2.0"}

    write(user, f"{KEY}{JOB}")
    user("up")

    [anew] = environments() - {changed}
    assert seen(user.folder) == {("1.0", str(anew))} and changed in environments()


@pytest.mark.server
def test_a_setup_that_installs_packages_gets_an_environment_of_its_own(user, lab):
    setup = "setup = 'pip install --no-index -f ~/wheels tiny==2.0'\n"
    write(user, f"{KEY}{JOB}{setup}count = 2\nreuse = true\nparallel = 1\nprovider = 'lab'\n{lab}")

    assert "an environment of its own" in user("validate")
    user("up")

    assert [version for version, _ in seen(user.folder)] == ["2.0"]
    assert not environments(user.folder / "far")
    assert [user.json(f"origin outputs/w-{n}")["packages"]["tiny"] for n in (0, 1)] == ["2.0"] * 2


def test_pip_and_uv_run_use_the_environment_and_a_missing_module_names_pythonpath(user):
    # given a project that uv would install, for a Python that no host has
    (user.folder / "code").mkdir()
    (user.folder / "code/pyproject.toml").write_text('[project]\nname = "mine"\nversion = "1"\n')
    (user.folder / "code/.python-version").write_text("3.99\n")
    command = f"pip freeze >~/frozen && uv run --offline {REPORT} && cp seen ~ && python -m mine"
    write(user, f"{KEY}command = '{command}'\nrestart = 'never'\ncopy = 'code'")

    said = " ".join(user("up", JOBS_FAILED).split())

    assert (user.folder / "frozen").read_text() == "tiny==1.0\n"
    assert (user.folder / "seen").read_text().split() == ["1.0", str(*environments())]
    assert 'env.PYTHONPATH = "src"' in said


def test_a_failed_build_shows_the_error_of_the_installer_once(user, terminal):
    (user.folder / "requirements.txt").write_text(f"{OFFLINE}absent\n")
    write(user, f"{KEY}command = 'true'\nrestart = 'on-failure'\nretries = 1\ncount = 2")

    progress = user("up", JOBS_FAILED).partition("NODE")[0]

    assert " ".join(progress.split()).count("absent was not found") == 1
    assert "could not install `requirements`" in progress
    assert not environments()


def test_a_build_shows_as_a_wait_and_is_never_used_once_it_is_killed(user):
    # given a build that has installed everything, but has not ended
    hold_uv(user)
    write(user, f"{KEY}{JOB}setup_time = '10m'")
    user("up -d --no-wait")
    [installer] = user.commands(1)
    [unfinished] = environments()
    status = user("status")
    assert "its Python environment" in status, status

    # when it is killed
    builder = int(subprocess.check_output(["ps", "-o", "ppid=", str(installer)]))
    (user.folder / "hold").unlink()
    os.kill(builder, 9)
    user("wait", JOBS_FAILED)
    user("up")

    # then the next run builds anew, and removes what was left
    [finished] = environments()
    assert finished != unfinished and seen(user.folder) == {("1.0", str(finished))}


def test_a_build_ends_at_setup_time(user):
    hold_uv(user)
    write(user, f"{KEY}{JOB}setup_time = '300ms'")

    assert "raise setup_time" in " ".join(user("up", JOBS_FAILED).split())


def test_exec_and_a_login_shell_find_the_environment_and_a_removed_one_is_built_again(user):
    (user.folder / "login").write_text('PATH=~/bin:/usr/bin:/bin; exec sh "$@"')
    shell = f"shell = 'sh {user.folder}/login'"
    write(user, f"{KEY}command = 'tiny; exec sleep 300'\nready.output = 'tiny'\n{shell}")
    user("up -d")
    assert user("exec w-0 -- tiny") == "tiny 1.0\n"

    shutil.rmtree(default_state_dir() / "environments")
    write_requirements(user.folder, "2.0")  # Only `apply` reads it.
    user("restart w-0")
    assert user("exec w-0 -- tiny") == "tiny 1.0\n"

    user("apply --yes")

    assert user("logs w-0") == "tiny 2.0\n"
    user("down")


def test_a_locked_project_is_installed_without_its_own_code(user):
    (user.folder / "pyproject.toml").write_text(
        '[project]\nname = "mine"\nversion = "1"\nrequires-python = ">=3.8"\n'
        'dependencies = ["tiny<2"]\n[build-system]\nrequires = ["absent"]\n'
        '[tool.uv]\nno-index = true\nfind-links = ["wheels"]\n'
    )
    subprocess.run([UV, "lock", "--quiet", "--python", sys.executable], check=True)
    write(user, f"requirements = 'pyproject.toml'\n{JOB}")

    user("up")

    assert seen(user.folder) == {("1.0", str(*environments()))}


def test_a_project_gets_the_python_of_its_python_version_unless_the_group_names_one(user):
    # given a project that asks for a Python that no host has
    (user.folder / "pyproject.toml").write_text(
        '[project]\nname = "mine"\nversion = "1"\nrequires-python = ">=3.8"\n'
        '[tool.uv]\nno-index = true\npython-downloads = "never"\n'
    )
    subprocess.run([UV, "lock", "--quiet", "--python", sys.executable], check=True)
    (user.folder / ".python-version").write_text("3.99\n")
    job = "requirements = 'pyproject.toml'\ncommand = 'true'\nrestart = 'never'\n"
    write(user, job)

    # then uv looks for that one, and the failure names the way out
    said = " ".join(user("up", JOBS_FAILED).split())
    assert "3.99" in said and "env.CLUSTER_RECONCILER_PYTHON" in said
    write(user, f"{job}env.CLUSTER_RECONCILER_PYTHON = 'python3'")
    user("up")


def test_the_stored_error_of_a_build_has_no_secrets(user, monkeypatch):
    monkeypatch.setenv("TOKEN", "of-the-variable")
    error = "error: https://me:of-the-login@index/$TOKEN/tiny?sig=of-the-query is gone"
    (user.folder / "bin/uv").unlink()
    (user.folder / "bin/uv").write_text(f'#!/bin/sh\necho "{error}"\nexit 1\n')
    (user.folder / "bin/uv").chmod(0o755)
    write(user, f"{KEY}{JOB}env.TOKEN = 'env:TOKEN'")

    user("up", JOBS_FAILED)

    [stored] = default_state_dir().glob("environments/*.failed")
    assert stored.read_text() == "error: https://***@index/***/tiny?*** is gone"


def test_a_program_gives_the_key_to_a_group_and_to_an_executor(user):
    (user.folder / "bin/python3").symlink_to(os.path.realpath(sys.executable))
    keys = {"command": REPORT, "restart": "never", "outputs": ["seen"]}
    up([Group("w", requirements="requirements.txt", **keys)], name="program").wait()
    # An inherited variable such as PIP_FIND_LINKS would rightly select another environment.
    with ClusterExecutor(requirements=user.folder / "requirements.txt", inherit_env=False) as pool:
        found = pool.submit(eval, "__import__('tiny').VERSION, __import__('sys').prefix").result()

    assert seen(user.folder) == {found} == {("1.0", str(*environments()))}


@pytest.mark.parametrize(
    "command",
    [
        "python9 train.py",
        "python3 -c 'import tiny'",
        "PATH=/absent; torchrun train.py",
        "env python9 train.py",
        "echo 'zsh:1: command not found: python' >&2; exit 127",
    ],
)
def test_a_job_that_lacks_python_or_a_module_names_the_key(user, command):
    write(user, f"command = {json.dumps(command)}\nrestart = 'never'")

    assert 'requirements = "requirements.txt"' in " ".join(user("up", JOBS_FAILED).split())


@pytest.mark.server
def test_a_move_to_a_host_whose_table_has_the_key_repeats_nothing_but_an_edit_does(user, lab):
    # given a result from this machine, which needs no environment
    job = "command = '(tiny || echo none) >seen'\nrestart = 'never'\noutputs = ['seen']\n"
    write(user, f"{job}matrix.n = [1]\n{lab}{KEY}")
    user("up")

    # when the sweep grows and moves
    write(user, f"{job}matrix.n = [1, 2, 3]\n{lab}{KEY}")
    assert "runs 2 of 3" in user("up --stale --provider lab")
    assert seen(user.folder) == {("none",), ("tiny", "1.0")}
    packages = [user.json(f"origin outputs/w-{n}")["packages"] for n in (0, 1)]
    assert packages == [None, {"tiny": "1.0"}]
    assert len(environments(user.folder / "far")) == 1
    assert "runs 0 of 3" in user("up --stale")

    # then only an edit repeats what has used the file
    write_requirements(user.folder, "2.0")
    assert "runs 2 of 3" in user("up --stale --provider lab")
    assert seen(user.folder) == {("none",), ("tiny", "2.0")}


@pytest.mark.server
def test_pip_does_not_install_again_the_torch_that_the_python_of_a_host_has(user, lab):
    # given a host whose own virtual environment has torch, which no index offers
    base = user.folder / "image"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", base], check=True)
    launcher = wheel(user.folder / "elsewhere", "torch", code="import tiny")
    with zipfile.ZipFile(launcher) as archive:
        archive.extractall(next(base.glob("lib/*/site-packages")))
    wheel(user.folder / "wheels", "tiny", "3.0", needs=["torch"], code="#" * 6_000_000)
    (user.folder / "requirements.txt").write_text(f"{OFFLINE}tiny\n")
    python = f'env.CLUSTER_RECONCILER_PYTHON = "{base}/bin/python"\n'
    pool = "count = 2\nreuse = true\nparallel = 1\nprovider = 'lab'\n"
    write(user, f"{KEY}{JOB}{pool}verify = ['torch']\n{lab}{python}")

    assert "Requirement already satisfied: torch" in user("up --logs")

    assert seen(user.folder) == {("3.0", str(*environments(user.folder / "far")))}


@pytest.mark.server
def test_a_rented_machine_builds_the_environment(tmp_path):
    (tmp_path / "vast").mkdir()
    with project_at_vast(tmp_path / "vast", speed=20, load=0.1, lag=0.1) as project:
        write_requirements(project.folder)
        project.write(f"image = 'pytorch/pytorch'\n{JOB}", provider=KEY)

        code, said = project.run("up")

        assert code == 0, said
        assert (project.folder / "outputs/worker-0/seen").read_text().startswith("1.0 ")


@pytest.mark.server
@pytest.mark.proof
def test_a_kept_machine_gets_a_new_environment_after_an_edit(user, lab):
    pool = "reuse = true\nparallel = 1\nidle_timeout = '10m'\nprovider = 'lab'\n"
    write(user, f"{KEY}{JOB}{pool}{lab}")
    user("up")

    write_requirements(user.folder, "2.0")
    said = user("up")
    user("down")

    assert [version for version, _ in seen(user.folder)] == ["2.0"], said


def test_a_file_with_the_contents_of_another_is_installed(user):
    shutil.copy(user.folder / "requirements.txt", user.folder / "same.txt")
    later = "[groups.later]\ncommand = 'tiny'\nafter = ['w']\nrestart = 'never'\n"
    write(user, f"requirements = 'same.txt'\n{JOB}")
    shape = user.folder / "cluster.toml"
    shape.write_text(shape.read_text().replace("[groups.w]", f"{later}{KEY}[groups.w]"))

    user("up")

    assert seen(user.folder) == {("1.0", str(*environments()))}


def test_each_value_of_a_variable_in_the_file_has_its_own_environment(user):
    for version in ("1.0", "2.0"):
        wheel(user.folder / version, "tiny", version)
    (user.folder / "requirements.txt").write_text("--no-index\n-f ${HOME}/${V}\ntiny\n")
    write(user, f"{KEY}{JOB}matrix.V = ['1.0', '2.0']")

    user("up")

    assert sorted(version for version, _ in seen(user.folder)) == ["1.0", "2.0"]


@pytest.mark.proof
def test_pip_installs_an_editable_repository_since_uv_cannot(user):
    code = user.folder / "repository"
    made = wheel(code, "tiny", "3.0").name
    (code / "pyproject.toml").write_text(
        '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]\n'
    )
    (code / "backend.py").write_text(
        "import shutil\ndef build_editable(folder, *_, **__):\n"
        f"    shutil.copy({made!r}, folder)\n    return {made!r}\n"
    )
    commit = "git init -q && git add . && git -c user.name=a -c user.email=a@b commit -qm a"
    subprocess.run(["sh", "-c", commit], cwd=code, check=True)
    (user.folder / "requirements.txt").write_text(f"--no-index\n-e git+file://{code}#egg=tiny\n")
    write(user, f"{KEY}{JOB}")

    user("up")

    assert seen(user.folder) == {("3.0", str(*environments()))}
