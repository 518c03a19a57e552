"""Checks docs/reference/shared-machines.md against a real second user, the stranger.

The product runs as an ordinary user too, wherever such a user can read this installation.
"""

import json
import os
import py_compile
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from functools import cache
from importlib.util import cache_from_source
from pathlib import Path

import pytest

from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from tests.kits.cli.process_kit import Command
from tests.kits.ports import free_port
from tests.kits.waiting import DEADLINE_S, until

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as a second user"),
]

STRANGER, NOBODY = 54321, 65534
TRUST = "CLUSTER_RECONCILER_TRUST"
JOB = '[groups.a]\ncommand = "echo hi | tee out"\nrestart = "never"\noutputs = ["out"]\n'
OWN_FOLDER = '[providers.p]\nkind = "process"\nstate_dir = "ran"\n' + JOB + 'provider = "p"\n'
PLUG_IN = '[providers.p]\nkind = "planted:Provider"\n' + JOB + 'provider = "p"\n'
OWN_PLUG_IN = """
from cluster_reconciler import ProcessProvider as Provider
try:
    import planted
except ImportError:
    pass
"""


@cache
def own_uid():
    try:
        tried = as_stranger(sys.executable, "-c", "import cluster_reconciler")
    except PermissionError:
        return 0
    return 0 if tried.returncode else NOBODY


def own(*paths):
    for path in paths:
        os.chown(path, own_uid(), own_uid())


class Machine:
    """A folder that anybody may write, as /tmp, with this user's own folder `mine` in it."""

    def __init__(self, shared):
        self.shared, self.mine, self.commands = shared, shared / "mine", []
        self.state = self.mine / "state" / "cluster-reconciler"
        shared.chmod(0o1777)
        self.state.mkdir(parents=True)
        own(self.mine, self.state.parent, self.state)

    def start(self, *words, **env):
        home = dict.fromkeys(("HOME", "XDG_CONFIG_HOME"), str(self.mine / "state"))
        env = {**home, "TMPDIR": str(self.shared), **env}
        self.commands.append(Command(self.mine, *words, user=own_uid(), **env))
        return self.commands[-1]

    def run(self, *words, **env):
        command = self.start(*words, **env)
        return command.wait(), command.out + command.errors

    def plant(self, text):
        """Let the stranger write a shape file and a plug-in above this user's folder."""
        assert as_stranger("tee", self.shared / "cluster.toml", stdin=text).returncode == 0
        code = f"open({str(self.shared / 'ran')!r}, 'w').close()"
        assert as_stranger("tee", self.shared / "planted.py", stdin=code).returncode == 0
        return self.shared / "cluster.toml"


@pytest.fixture
def machine():
    umask = os.umask(0o022)
    made = Machine(Path(tempfile.mkdtemp(dir="/tmp")).resolve())  # `tmp_path` is private.
    yield made
    os.umask(umask)
    for command in made.commands:
        command.kill()
    shutil.rmtree(made.shared)


def as_stranger(*words, stdin=""):
    return subprocess.run(
        [*map(str, words)],
        user=STRANGER,
        group=STRANGER,
        extra_groups=[],
        cwd="/",
        input=stdin,
        env={"PATH": "/usr/bin:/bin"},
        capture_output=True,
        text=True,
        errors="replace",
        check=False,
        timeout=DEADLINE_S,
    )


def stranger_may(flag, path):
    assert os.path.exists(path)
    return as_stranger("test", flag, path).returncode == 0


def stranger_gets(port, path, token="", method="GET"):
    """Return the whole answer to the stranger's HTTP request on loopback."""
    request = (
        f"{method} {path} HTTP/1.0\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n"
        "Content-Type: application/json\r\nContent-Length: 2\r\n\r\n{}"
    )
    script = f"exec 3<>/dev/tcp/127.0.0.1/{port} && cat >&3 && cat <&3"
    return as_stranger("bash", "-c", script, stdin=request).stdout


def test_what_a_stranger_can_reach_of_a_running_service(machine):
    # given a state directory that was open, and a service with a secret
    machine.state.chmod(0o775)
    server = "python3 -u -m http.server 0 --bind 127.0.0.1"
    shape = f'[groups.web]\ncommand = "{server}"\nready.output = "Serving"\nenv.KEY = "env:KEY"\n'
    (machine.mine / "cluster.toml").write_text(shape)
    metrics = free_port()
    code, said = machine.run("up", "-d", "--metrics", metrics, KEY="open-sesame")
    assert code == 0, said

    # then the state and the socket are closed
    [socket] = machine.state.glob("runs/*/socket")
    assert machine.state.stat().st_mode & 0o777 == 0o700
    assert not stranger_may("-r", socket.with_name("run.json"))
    connect = "import socket, sys; socket.socket(socket.AF_UNIX).connect(sys.argv[1])"
    assert "PermissionError" in as_stranger("python3", "-c", connect, socket).stderr

    # and command lines are public, but environments are not
    pids = machine.commands[0].processes()
    lines = as_stranger("cat", *(f"/proc/{pid}/cmdline" for pid in pids)).stdout
    assert "http.server" in lines
    assert "open-sesame" not in lines
    assert as_stranger("cat", *(f"/proc/{pid}/environ" for pid in pids)).stdout == ""

    # and the metrics need no password
    answer = stranger_gets(metrics, "/metrics")
    assert 'group="web"' in answer
    assert "open-sesame" not in answer
    assert "http.server" not in answer

    # and neither does a forwarded port
    [inner] = re.findall(r"port (\d+)", machine.run("logs")[1])
    forwarded = free_port()
    machine.start("port-forward", "web", f"{forwarded}:{inner}")
    until(lambda: " 200 " in stranger_gets(forwarded, "/"))

    # but the dashboard needs its token
    dashboard = machine.start("dashboard")
    address = re.compile(r"127\.0\.0\.1:(\d+)/\S*?([\w-]{20,})")
    until(lambda: address.search(dashboard.out + dashboard.errors))
    port, token = address.search(dashboard.out + dashboard.errors).groups()
    assert " 401 " in stranger_gets(port, "/api/runs")
    assert " 200 " in stranger_gets(port, "/api/runs", token)

    # with which the stranger reads the output, and ends the run
    run = f"/api/runs/{json.loads(machine.run('status', '--json')[1])['run']['id']}"
    assert "Serving" in stranger_gets(port, f"{run}/logs", token)
    assert " 401 " in stranger_gets(port, f"{run}/down", method="POST")
    assert socket.exists()
    stranger_gets(port, f"{run}/down", token, "POST")
    until(lambda: not socket.exists())


@pytest.mark.parametrize("umask", [0o022, 0o077])
def test_outputs_and_records_follow_the_umask_but_logs_are_private_until_shared(machine, umask):
    (machine.mine / "cluster.toml").write_text(JOB)
    os.umask(umask)
    assert machine.run("up")[0] == 0

    outputs = machine.mine / "outputs"
    public = [*outputs.glob("a*/out"), *outputs.glob(".results/*.jsonl")]
    logs = [path for path in outputs.glob(".results/logs/**/*") if path.is_file()]
    assert [stranger_may("-r", path) for path in public] == [umask == 0o022] * 2
    assert as_stranger("find", outputs, "-writable").stdout == ""
    assert {stranger_may("-r", path) for path in logs} == {False}

    subprocess.run(["chmod", "-R", "a+rX", outputs / ".results"], check=True)
    assert {stranger_may("-r", path) for path in logs} == {umask == 0o022}


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (OWN_FOLDER, ["run", "--provider", "p", "--", "true"]),
        (OWN_FOLDER, ["hosts"]),
        ('controller = "lab.invalid"\n' + JOB, ["status"]),
    ],
    ids=["run", "hosts", "controller"],
)
def test_a_strangers_shape_file_above_the_current_directory_is_refused(machine, text, words):
    file = machine.plant(text)
    (ssh := machine.mine / "ssh").write_text(f"#!/bin/sh\n: >{machine.shared}/ran\n")
    ssh.chmod(0o755)

    code, said = machine.run(*words, PATH=str(machine.mine))

    assert code == 2
    assert f"{file} is not used, because it belongs to user {STRANGER}" in said
    assert f"{TRUST}={file}" in said
    assert not (machine.shared / "ran").exists()


def test_doctor_and_offers_use_a_strangers_file_in_the_current_directory_only_if_named(machine):
    for file in machine.plant(PLUG_IN), machine.shared / "planted.py":
        file.rename(machine.mine / file.name)

    for verb in "doctor", "offers":
        code, said = machine.run(verb)
        assert code == 2
        assert f"{TRUST}={machine.mine / 'cluster.toml'}" in said
    assert not (machine.shared / "ran").exists()

    machine.run("doctor", "cluster.toml")
    assert (machine.shared / "ran").exists()


@pytest.mark.parametrize("theirs", ["link", "target"])
def test_a_link_is_refused_if_the_stranger_owns_it_or_its_target(machine, theirs):
    paths = {"link": machine.mine / "cluster.toml", "target": machine.mine / "real.toml"}
    paths["target"].write_text(OWN_FOLDER)
    paths["link"].symlink_to(paths["target"])
    os.lchown(paths[theirs], STRANGER, STRANGER)

    code, said = machine.run("hosts")

    assert code == 2
    assert f"is not used, because it belongs to user {STRANGER}" in said


def test_a_strangers_shape_file_is_used_if_it_is_listed_or_named(machine):
    file = machine.plant(OWN_FOLDER)
    assert machine.run("run", "--provider", "p", "--", "true", **{TRUST: str(file)})[0] == 0
    assert (machine.shared / "ran").is_dir()
    shutil.rmtree(machine.shared / "ran")

    assert machine.run("up", file)[0] == 0
    assert (machine.shared / "ran").is_dir()


def test_a_strangers_module_beside_an_own_shape_file_is_imported_only_if_it_is_listed(machine):
    machine.plant("")
    (file := machine.shared / "own.toml").write_text(PLUG_IN)

    code, said = machine.run("up", file)

    assert code != 0
    assert f"{TRUST}={machine.shared / 'planted.py'}" in said
    assert not (machine.shared / "ran").exists()
    machine.run("up", file, **{TRUST: str(machine.shared / "planted.py")})
    assert (machine.shared / "ran").exists()


def test_an_own_plug_in_in_a_shared_folder_uses_no_module_or_bytecode_of_a_stranger(machine):
    # given a plug-in with an optional import, and a stranger's files for both
    machine.plant("")
    (file := machine.shared / "own.toml").write_text(PLUG_IN.replace("planted", "own"))
    (machine.shared / "own.py").write_text(OWN_PLUG_IN)
    cache = cache_from_source(machine.shared / "own.py")
    unchecked = py_compile.PycInvalidationMode.UNCHECKED_HASH
    py_compile.compile(machine.shared / "planted.py", cache, invalidation_mode=unchecked)
    os.chown(cache, STRANGER, STRANGER)

    code, said = machine.run("up", file)

    assert code == 0, said
    assert not (machine.shared / "ran").exists()


@pytest.mark.parametrize("is_foreign", [False, True])
def test_down_follows_a_moved_project_unless_its_file_is_foreign(machine, is_foreign):
    (old := machine.mine / "old").mkdir()
    own(old)
    (old / "cluster.toml").write_text('name = "n"\n[groups.a]\ncommand = "sleep 600"\n')
    assert machine.run("up", "-d", old / "cluster.toml")[0] == 0
    [record] = machine.state.glob("runs/*/run.json")
    os.kill(RunFolder(record.parent).pid(), signal.SIGKILL)
    until(lambda: not RunFolder(record.parent).pid())
    file = old.rename(machine.mine / "new") / "cluster.toml"
    if is_foreign:
        os.chown(file, STRANGER, STRANGER)

    code, said = machine.run("down", "-r", "n")

    assert code == 0, said
    [ended] = machine.state.rglob("run.json")
    assert RunFolder(ended.parent).origin().file == str(old / file.name if is_foreign else file)
    assert (f"{file} is not used" in said) == is_foreign
    until(lambda: not machine.commands[0].processes())


def test_a_colleagues_shape_file_is_checked_against_only_by_those_who_have_started_it(machine):
    # given a lab's project, from whose file this user has run a job, and which was edited since
    machine.shared.chmod(0o755)
    file = machine.mine / "cluster.toml"
    file.write_text(JOB)
    os.chown(file, STRANGER, STRANGER)
    assert machine.run("up")[0] == 0
    file.write_text(JOB.replace("hi", "ho"))
    assert "stale" in machine.run("status")[1]

    # when anybody may have replaced the file or its folder, then `status` does without it
    for folder in machine.mine, machine.shared:
        folder.chmod(0o1777)
        assert f"only partly checked for changes: {file} is not used" in machine.run("status")[1]
        folder.chmod(0o755)

    # when only the records lead to the file
    shutil.rmtree(machine.state)
    code, said = machine.run("results")

    # then the results are shown without it
    assert code == 0
    assert f"only partly checked for changes: {file} is not used" in said
    assert f"{file} is not used" in machine.run("hosts")[1]
    assert "stale" in machine.run("results", **{TRUST: str(machine.mine)})[1]


def test_a_strangers_state_directory_starts_nothing_and_the_refusal_leads_to_its_runs(machine):
    (machine.mine / "cluster.toml").write_text('[groups.a]\ncommand = "sleep 600"\n')
    assert machine.run("up", "-d")[0] == 0
    os.chown(machine.state, STRANGER, own_uid())
    machine.state.chmod(0o770)

    for words in ["run", "--", "touch", machine.shared / "ran"], ["ps"]:
        code, said = machine.run(*words)
        assert code == 2
        assert f"{TRUST}={machine.state}" in said
    assert not (machine.shared / "ran").exists()

    trusted = {TRUST: str(machine.state)}
    assert "running" in machine.run("ps", **trusted)[1]
    assert machine.run("down", **trusted)[0] == 0


@pytest.mark.parametrize("fault", ["entry", "owner above"])
def test_an_own_state_directory_that_the_stranger_could_change_is_refused(machine, fault):
    machine.mine.chmod(0o1777)
    if fault == "entry":
        machine.state.chmod(0o777)
        assert as_stranger("mkdir", machine.state / "runs").returncode == 0
        way_out = "move 'runs' out of it"
    else:
        os.chown(machine.state.parent, STRANGER, STRANGER)
        way_out = "set XDG_STATE_HOME"

    code, said = machine.run("ps", HOME="/")

    assert code == 2
    assert way_out in said


def test_a_job_runs_with_one_line_of_advice_if_anybody_may_write_above_the_state(machine):
    machine.state.parent.chmod(0o777)

    code, said = machine.run("run", "--", "true")

    assert code == 0
    assert said.count(f"`chmod +t {machine.state.parent}`") == 1
