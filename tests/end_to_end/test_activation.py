"""A job runs with its environment's packages and with uv, whatever the host's login has set."""

import os
import re
import subprocess
import zipfile

import pytest

from cluster_reconciler.actors.interfaces.cli.exit_codes import JOBS_FAILED
from tests.kits.node_python import node_python
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.waiting import until
from tests.kits.wheels import UV, wheel, write_requirements

pytestmark = [pytest.mark.process, pytest.mark.server]

REPORT = "python -c 'import tiny, other; print(tiny.VERSION, other.VERSION)' >seen"
PROJECT = '[project]\nname = "mine"\nversion = "1"\nrequires-python = ">=3.8"\n'
WITH_PIP = 'env.PIP_CONFIG_FILE = "/dev/null"\n'
"""A group's setting of pip makes pip build its environment, which takes ten times as long as uv."""


@pytest.fixture(autouse=True)
def host(user, monkeypatch):
    """An SSH host with uv beside its PATH, whose login has a PYTHONPATH with `tiny` and `other`."""
    home = user.folder
    write_requirements(home)
    for folder in "login", "profile", "own":
        (home / folder).mkdir()
        (home / folder / "tiny.py").write_text(f"VERSION = {folder!r}")
        (home / folder / "other.py").write_text(f"VERSION = {folder!r}")
    (home / "own/other.py").unlink()
    (home / ".profile").write_text(
        "export PYTHONPATH=~/profile VIRTUAL_ENV=/usr PATH=/usr/bin LD_LIBRARY_PATH=~/profile\n"
    )
    (home / ".local/bin").mkdir(parents=True)
    (home / ".local/bin/uv").symlink_to(UV)
    (home / "code").mkdir()
    monkeypatch.setenv("SSH_AUTH_SOCK", "")
    monkeypatch.setenv("PYTHONPATH", f"{home}/login")
    path = f"{os.path.dirname(node_python())}:/usr/bin:/bin"
    with Lab(home / "lab", QUICK) as lab:
        lab.host(
            f"SetEnv PYTHONPATH={home}/login HOME={home} PATH={path} PIP_CONFIG_FILE=/dev/null"
            f" LD_LIBRARY_PATH=/absent:{home}/login"
        )
        yield


def write(user, **groups):
    text = (
        'name = "job"\n[providers.lab]\nkind = "ssh"\nhosts = ["h0"]\nslots = 8\n'
        f'ssh_config = "lab/config"\nstate_dir = "{user.folder}/far"\n'
    )
    for name, keys in groups.items():
        text += (
            f'[groups.{name}]\nrequirements = "requirements.txt"\ncopy = "code"\n{keys}\n'
            f'restart = "never"\noutputs = ["seen"]\nenv.HOME = "{user.folder}"\n'
            'env.PATH = "/usr/bin:/bin"\n'
        )
        text += "" if "provider" in keys else 'provider = "lab"\n'
    (user.folder / "cluster.toml").write_text(text)


def seen(user):
    files = user.folder.glob("outputs/*-0/seen")
    return {file.parent.name.removesuffix("-0"): file.read_text().strip() for file in files}


def test_packages_come_from_the_group_then_from_the_environment_then_from_the_host(user):
    job = f'{WITH_PIP}command = "{REPORT}"\n'
    write(
        user,
        plain=job,
        login=f'{job}shell = "bash -l"',
        wrapped=f'{job}shell = "env -i HOME={user.folder} PIP_CONFIG_FILE=/dev/null sh -l"',
        own=f'{job}shell = "bash -l"\nenv.PYTHONPATH = "{user.folder}/own"',
        inline=f'{WITH_PIP}command = "PYTHONPATH=~/own:$PYTHONPATH {REPORT}"',
        named=f'{WITH_PIP}command = "PYTHONPATH=$HOME/login {REPORT}"',
        local=f'{job}provider = "process"\ninherit_env = true',
    )

    said = user("up --logs")

    hints = re.findall(r'(\w+)-0 *\|.* imports tiny from .*env.PYTHONPATH = ".*/(\w+)"', said)
    assert dict(hints) == {
        **dict.fromkeys(["plain", "local"], "login"),
        **dict.fromkeys(["login", "wrapped"], "profile"),
    }
    assert seen(user) == {
        "plain": "1.0 login",
        "login": "1.0 profile",
        "wrapped": "1.0 profile",
        "own": "own profile",
        "inline": "own login",
        "named": "login login",
        "local": "1.0 login",
    }


def write_cudnn(folder, version):
    """Compile a library that has cuDNN's name, and reports `version`."""
    path, source = folder / "libcudnn.so.9", f"int cudnnGetVersion() {{ return {version}; }}"
    words = "gcc", "-shared", "-fPIC", "-o", path, "-x", "c", "-"
    subprocess.run(words, input=source, text=True, check=True)
    return path


def test_the_environments_cudnn_outranks_the_logins_but_not_the_groups(user):
    # given a cuDNN in the environment, at the login, in the profile and in a folder of the group
    home = user.folder
    with zipfile.ZipFile(wheel(home / "wheels", "tiny"), "a") as archive:
        archive.write(write_cudnn(home, 1), "nvidia/cudnn/lib/libcudnn.so.9")
    for version, folder in enumerate(["login", "profile", "own"], 2):
        write_cudnn(home / folder, version)
    (home / "code/load.py").write_text(
        "import ctypes; print(ctypes.CDLL('libcudnn.so.9').cudnnGetVersion())"
    )
    job = 'command = "python load.py >seen"\n'
    write(
        user,
        plain=job,
        login=f'{job}shell = "bash -l"',
        own=f'{job}env.LD_LIBRARY_PATH = "{home}/own"',
    )

    user("up")

    assert seen(user) == {"plain": "1", "login": "1", "own": "4"}


def test_a_logins_library_path_without_a_cudnn_stays_as_it_is(user):
    with zipfile.ZipFile(wheel(user.folder / "wheels", "tiny"), "a") as archive:
        archive.writestr("nvidia/cudnn/lib/libcudnn.so.9", "")
    job = 'command = "printenv LD_LIBRARY_PATH >seen"\n'
    write(user, plain=job, login=f'{job}shell = "bash -l"')

    user("up")

    assert seen(user) == {
        "plain": f"/absent:{user.folder}/login",
        "login": f"{user.folder}/profile",
    }


def test_exec_has_the_same_packages_behind_a_login_shell(user):
    write(user, w='command = "touch ~/runs; sleep 300"\nshell = "bash -l"')
    user("up -d")
    until((user.folder / "runs").exists, takes_s=20)

    assert "tiny 1.0" in user("exec w-0 -- tiny")
    user("down")


def test_uv_sync_and_uv_run_work_and_leave_the_shared_environment_alone(user):
    # given a project that does not need `tiny`, so that a sync would remove it
    (user.folder / "code/pyproject.toml").write_text(PROJECT)
    (user.folder / "code/job.sh").write_text(
        'uv run python -c "import sys; print(sys.prefix)" | grep /.venv$\n'
        f"uv sync --offline\n~/.local/bin/uv sync --offline\n{REPORT}\n"
    )
    write(user, w='setup = "uv sync --offline"\ncommand = "sh -e job.sh"')

    user("up")

    assert seen(user) == {"w": "1.0 login"}


def test_a_missing_module_is_blamed_on_uv_sync_only_under_uv_run(user):
    (user.folder / "code/pyproject.toml").write_text(PROJECT)
    (user.folder / "code/remarks.py").write_text(
        "import atexit, os\natexit.register(os.write, 2, b'tracker: syncing\\n' * 9)\nimport absent"
    )
    sync = 'setup = "uv sync --offline"\n'
    with_uv = "uv run python -E -m tiny"  # -E ignores the login's `tiny`.
    write(user, a=f'{sync}command = "{with_uv}"', b=f'{sync}command = "python remarks.py"')

    said = user("up", JOBS_FAILED)

    assert "named tiny; `uv sync` has switched `uv run` to the project's .venv" in said
    assert "named 'absent'; if it is a package, add it" in said


def test_uv_run_returns_to_the_environment_once_an_edited_setup_no_longer_syncs(user):
    (user.folder / "code/pyproject.toml").write_text(PROJECT)
    write(user, w='setup = "uv sync --offline"\ncommand = "touch ~/runs; exec sleep 300"')
    user("up -d")
    until((user.folder / "runs").exists, takes_s=20)

    write(user, w=f'setup = "test -d .venv"\ncommand = "uv run {REPORT}"')
    user("apply --yes")
    user("wait")

    assert seen(user) == {"w": "1.0 login"}


def test_a_host_without_uv_needs_an_index_only_for_a_job_that_calls_it(user):
    # given a host without uv, and an index without it
    (user.folder / ".local/bin/uv").unlink()
    keys = (
        f'env.PIP_NO_INDEX = "1"\nenv.PIP_FIND_LINKS = "{user.folder}/index"\n'
        f'env.CLUSTER_RECONCILER_PYTHON = "{node_python()}"\n'
    )
    (user.folder / "code/job.sh").write_text(
        f"if command -v uv; then uvx --version && uv run {REPORT}; else echo none >seen; fi"
    )
    write(user, plain=f'{keys}command = "{REPORT}"', uv=f'{keys}command = "sh job.sh"')
    said = user("up --logs")
    assert re.findall(r"(\w+)-0 *\| the machine has no uv", said) == ["uv"]
    assert seen(user) == {"plain": "1.0 login", "uv": "none"}

    # when the index gets uv, and the pause is over
    os.utime(next(user.folder.glob("far/**/.uv/failed")), (0, 0))
    with zipfile.ZipFile(wheel(user.folder / "made", "uv")) as made:
        (user.folder / "index").mkdir()
        with zipfile.ZipFile(user.folder / "index/uv-1.0-py3-none-any.whl", "w") as offered:
            for name in "METADATA", "WHEEL", "RECORD":
                offered.writestr(f"uv-1.0.dist-info/{name}", made.read(f"uv-1.0.dist-info/{name}"))
            offered.write(UV, "uv-1.0.data/scripts/uv")
    user("up")

    # then the job has it
    assert seen(user)["uv"] == "1.0 login"


@pytest.mark.parametrize(
    "lost",
    [
        "lib/*/*/tiny.py",
        pytest.param("bin/tiny", marks=pytest.mark.proof),
        pytest.param("pyvenv.cfg", marks=pytest.mark.proof),
    ],
)
def test_a_failure_names_the_way_to_build_a_purged_environment_anew(user, lost):
    # given an environment, which a failure of the job itself does not bring under suspicion
    write(user, w='command = "python -m absent"')
    said = " ".join(user("up", JOBS_FAILED).split())
    assert "add it to" in said and "rm -rf" not in said

    # when it loses a file
    next(user.folder.glob(f"far/**/environments/*/{lost}")).unlink()
    write(user, w='command = "tiny >seen"\nenv.PYTHONPATH = ""')
    said = " ".join(user("up", JOBS_FAILED).split())

    # then the failure's advice helps
    assert "has lost files" in said and "add it to" not in said
    advice = re.search(rf"`(rm -rf {re.escape(str(user.folder))}/far/\S+)`", said)
    subprocess.run(advice[1].split(), check=True)
    user("up")
    assert seen(user) == {"w": "tiny 1.0"}
