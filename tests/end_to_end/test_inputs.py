"""Data and a `.env` that Git ignores reach real nodes, and stay out of everything else."""

import json
from contextlib import ExitStack

import pytest

from cluster_reconciler.actors.control.run_dir.folder import runs_dir
from cluster_reconciler.executors.providers.docker.containers import OWN_FOLDER
from tests.kits.docker.engines import IMAGE, own_engine
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.waiting import until

pytestmark = pytest.mark.process

TOKEN, MODE = "hunter2-of-the-hub", "mode-of-the-file"
FILES = {
    "code/.gitignore": "data/\n",
    "code/data/.gitignore": "*\n",
    "code/data/deep/rows": "rows\n",
    "code/.env": f"export HF_TOKEN='{TOKEN}'\nMODE={MODE}\nWORD=overridden\n",
    "other/deep/rows": "other rows\n",
    "base.pt": "weights\n",
}
KEYS = 'copy = "code"\nenv_file = "code/.env"\n'


@pytest.fixture(autouse=True)
def project(user):
    for name, text in FILES.items():
        (user.folder / name).parent.mkdir(parents=True, exist_ok=True)
        (user.folder / name).write_text(text)


@pytest.fixture
def provider(request, user, monkeypatch):
    with ExitStack() as stack:
        if request.param == "ssh":
            monkeypatch.setenv("HOME", str(user.folder))
            monkeypatch.setenv("SSH_AUTH_SOCK", "")
            stack.enter_context(Lab(user.folder / "lab", QUICK)).host()
            settings = 'hosts = ["h0"]\nssh_config = "lab/config"\nstate_dir = "~/n"'
        elif request.param == "docker":
            monkeypatch.setenv("DOCKER_CONFIG", str(user.folder))
            monkeypatch.delenv("DOCKER_CONTEXT", raising=False)
            monkeypatch.setenv("DOCKER_HOST", stack.enter_context(own_engine()).host)
            settings = f'image = "{IMAGE}"\nnetwork = "host"'
        else:
            settings = ""
        yield f'provider = "{request.param}"\n[providers.{request.param}]\n{settings}'


def stored():
    files = (path for path in runs_dir().parent.rglob("*") if path.is_file())
    return b"".join(path.read_bytes() for path in files)


@pytest.mark.server
@pytest.mark.parametrize("provider", ["process", "ssh", "docker"], indirect=True)
def test_a_job_gets_its_inputs_before_setup_and_its_variables_from_env_file(user, provider):
    command = 'cat seen models/base.pt; echo "$HF_TOKEN ${#HF_TOKEN} $MODE $WORD"; ! test -e .env'
    (user.folder / "cluster.toml").write_text(
        f'[groups.w]\ncommand = {json.dumps(command)}\nrestart = "never"\nenv.WORD = "env"\n{KEYS}'
        'inputs = { data = "code/data", "models/base.pt" = "base.pt" }\n'
        f'setup = "cp data/deep/rows seen"\n{provider}'
    )

    user("up")

    assert user("logs w-0").endswith(f"rows\nweights\n*** {len(TOKEN)} {MODE} env\n")
    assert all((user.folder / name).read_text() == text for name, text in FILES.items())


READS_INPUT = "cat set/deep/rows; echo up ${#HF_TOKEN}; exec sleep 300"


def test_a_new_reconciler_does_not_restart_a_service_whose_input_files_were_edited(user):
    # given a service with an input
    user.write(count=1, command=READS_INPUT, more=f'{KEYS}inputs.set = "code/data"')
    user("up -d --trace trace.jsonl")
    pids = user.commands(1)

    # when its data is edited, and the reconciler is killed
    (user.folder / "code/data/deep/new").write_text("new")
    user.kill()
    assert "EQUAL" in user("replay trace.jsonl")
    user("up -d")

    # then it goes on, and no value was written down
    assert user.commands(1) == pids
    kept = stored() + (user.folder / "trace.jsonl").read_bytes()
    assert TOKEN.encode() not in kept and MODE.encode() not in kept
    user("down")


def test_apply_command_replaces_a_service_whose_input_has_a_new_source(user):
    user.write(count=1, command=READS_INPUT, more=f'{KEYS}inputs.set = "code/data"')
    user("up -d")

    user.write(count=1, command=READS_INPUT, more=f'{KEYS}inputs.set = "other"')
    assert "w-0: replaced" in user("apply --yes")
    until(lambda: "other rows" in user("logs w-0"))
    user("down")


@pytest.mark.parametrize("key", ["command", "setup"])
def test_a_job_keeps_running_when_a_new_reconciler_cannot_parse_the_jobs_env_file(user, key):
    lines = {"command": "true", key: "exec sleep 300"}
    keys = "".join(f'{name} = "{line}"\n' for name, line in lines.items())
    (user.folder / "cluster.toml").write_text(f'[groups.w]\nrestart = "never"\n{keys}{KEYS}')
    user("up -d")
    pids = user.commands(1)
    user.kill()
    (user.folder / "code/.env").write_text("A='open")

    assert "the nodes of w cannot be taken over" in user("up -d", 2)

    assert user.commands(1) == pids
    user("down")


def test_the_env_file_is_left_out_of_the_code_copied_for_a_service(user):
    user.write(count=1, command="ls -A; echo up $MODE; exec sleep 300", more=KEYS)

    user("up -d")

    assert user("logs w-0") == f".gitignore\nup {MODE}\n"
    assert not user.json("status").get("outdated")
    user("down")


def test_run_command_symlinks_inputs_into_the_current_folder_without_replacing_existing_links(user):
    line = "--inputs base.pt --env-file code/.env -- sh -c 'cat d/deep/rows base.pt && echo $MODE'"

    shown = user(f"run -q --inputs d=other {line}")

    assert shown.replace("job-0 | ", "") == f"other rows\nweights\n{MODE}\n"
    assert "--inputs: expected a name that is free" in user(f"run --inputs d=code/data {line}", 2)
    assert (user.folder / "d").readlink() == user.folder / "other"


def test_a_job_fails_when_its_setup_command_exceeds_the_setup_time_limit(user):
    assert "setup_time" in user("run --setup 'sleep 300' --setup-time 200ms -- true", 5)


def test_a_new_reconciler_with_a_different_setup_timeout_does_not_restart_a_running_setup_command(
    user,
):
    user.write(count=1, more='setup = "exec sleep 300"')
    user("up -d --timeout 100ms", 4)
    pids = user.commands(1)
    user.kill()

    user.write(count=1, more='setup = "exec sleep 300"\nsetup_time = "3h"')
    user("up -d --timeout 1s", 4)

    assert user.commands(1) == pids
    user("down")


@pytest.mark.server
@pytest.mark.parametrize("provider", ["docker"], indirect=True)
def test_a_job_fails_if_a_mount_would_hide_one_of_its_inputs(user, provider):
    (user.folder / "cluster.toml").write_text(
        '[groups.w]\ncommand = "true"\nrestart = "never"\ninputs.data = "code/data"\n'
        f'mounts = ["./other:{OWN_FOLDER}/data"]\n{provider}'
    )

    assert "the input data overlaps with the mount" in " ".join(user("up", 5).split())
    assert (user.folder / "other/deep/rows").read_text() == FILES["other/deep/rows"]
