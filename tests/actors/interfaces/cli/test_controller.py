"""What is decided about a controller before any connection."""

import os
import socket
import subprocess
import sys
from contextlib import ExitStack
from importlib.util import find_spec

import pytest

from cluster_reconciler import Cluster, RequestRefused, RunLocked, StartFailed, connect
from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.interfaces.cli.controller import commands
from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.actors.interfaces.controller import link, outputs, package, requests
from cluster_reconciler.actors.interfaces.controller.project import project_to_upload
from cluster_reconciler.actors.runs.control.run_dir.controlled import (
    RemoteRun,
    is_managed_elsewhere,
    runs_on_controllers,
)
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from tests.kits.ssh.hosts import lacks

GROUP = '[groups.w]\nprovider = "process"\ncommand = "true"\n'
FAR = f'name = "train"\ncontroller = "lab1"\n{GROUP}'


@pytest.fixture(autouse=True)
def file(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(
        commands, "connect_to_controller", lambda *_: pytest.fail("it has connected")
    )
    monkeypatch.chdir(tmp_path)
    return tmp_path / "cluster.toml"


def started(file):
    RemoteRun("lab1", file=str(file), names=("train",), run_ids=(7,), is_open=True).save()


@pytest.mark.parametrize(
    ("text", "words", "said"),
    [
        (FAR, "up --watch", "--watch cannot be used with a controller"),
        (FAR, "up --service", "use -d"),
        (FAR, "up --trace t.jsonl", "absolute path"),
        (FAR, "run -H lab1 -- true", "--hosts"),
        (FAR, "ps -H=-oBad", "invalid host"),
        (FAR + "env_fiel = '.env'", "up", "env_file"),
        (FAR + "workdir = '.'", "up", 'write copy = "." in its place'),
        (FAR.replace("process", "docker") + "image = 'a'\nmounts = ['.:/a']", "up", "add :ro"),
        (FAR.replace("lab1", "-o x"), "up", "expected a host"),
        (FAR.replace('provider = "process"', ""), "up", "would run on the controller"),
        (FAR.replace("controller", '"\\u0063ontroller"'), "up", "controller"),
    ],
)
def test_options_unsupported_for_remotely_managed_runs_exit_2(file, capfd, text, words, said):
    file.write_text(text)

    assert main(words.split()) == 2
    assert said in capfd.readouterr().err
    assert runs_on_controllers() == []


@pytest.mark.parametrize("words", ["up", "up -d", "apply -y", "up copy/cluster.toml"])
@pytest.mark.parametrize("key", ["", 'controller = "lab2"'])
def test_changing_which_host_manages_a_live_run_is_refused(file, capfd, words, key):
    started(file)
    (file.parent / "copy").mkdir()
    for one in file, file.parent / "copy/cluster.toml":
        one.write_text(FAR.replace('controller = "lab1"', key))

    assert main(words.split()) == 2
    assert "`gc --forget lab1`" in capfd.readouterr().err


@pytest.mark.parametrize("words", ["up", "up -d --failed", "down", "wait"])
def test_moving_the_project_folder_of_a_remotely_managed_run_gives_advice_to_move_it_back(
    file, capfd, words
):
    started(file.parent / "old/cluster.toml")
    file.write_text(FAR)

    assert main(words.split()) == 2
    assert "move the project back" in capfd.readouterr().err


def test_accept_is_refused_for_a_run_on_a_controller(file, capfd):
    file.write_text(FAR)
    started(file)

    assert main(["accept", "--yes"]) == 2
    assert "`accept` does not support a run on a controller" in capfd.readouterr().err


def test_gc_command_with_the_forget_flag_removes_the_local_record_of_a_run_on_the_named_controller(
    file, capfd
):
    started(file)
    assert is_managed_elsewhere(7)

    assert main(["gc", "--forget", "lab1"]) == 0

    assert "run train on lab1 is forgotten" in capfd.readouterr().err
    assert runs_on_controllers() == [] and not is_managed_elsewhere(7)


def test_the_python_api_refuses_a_run_that_is_managed_from_a_remote_controller_host(file):
    file.write_text(FAR)
    with pytest.raises(StartFailed, match="only the command line"):
        Cluster.from_file(file)
    started(file)
    file.write_text(GROUP)
    with pytest.raises(RunLocked, match="cannot move"):
        Cluster.from_file(file)
    with pytest.raises(RequestRefused, match="on the controller lab1"):
        connect()


def test_the_upload_to_a_remote_controller_has_the_project_files_but_no_secrets_or_outputs(
    file, tmp_path
):
    RemoteRun(
        "lab1", file="/other.toml", secret_files={f"{tmp_path}/its.env": ""}, is_open=True
    ).save()
    (tmp_path / "its.env").write_text("A=1")
    for name in "a.py", ".env", "key", ".aws/credentials", "outputs/w-0/a", "sets/a", "sets/.env":
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("A=1")
    os.link(tmp_path / "key", tmp_path / "sets/same-key")
    (tmp_path / ".gitignore").write_text("sets")
    file.write_text(
        f"{FAR}copy = '.'\nenv_file = ['.env', 'sets/.env']\nenv.K = 'file:~/key'\n"
        "inputs = { near = 'sets', far = '~/only-there' }\noutputs = ['a']\nrestart = 'never'\n"
        f"env.HERE = '{tmp_path}'\nenv.OUT = '{tmp_path}/outputs'"
    )
    loading = load(str(file))
    project = project_to_upload(loading.loaded, loading.files, RemoteRun("lab1", file=str(file)))

    scratch = tmp_path / "state/cluster-reconciler"
    files = {
        os.path.relpath(f"{os.path.dirname(top)}/{entry.path}")
        for top, tree in project.listings_to_upload(scratch)
        for entry in tree.entries
        if entry.size
    }

    assert files == {"cluster.toml", "a.py", ".gitignore", ".git/mirrored-files", "sets/a"}
    assert project.run.outputs == (f"{tmp_path}/outputs",)


def test_a_run_cannot_be_started_on_two_controller_hosts_at_once(
    file,
):
    run = RemoteRun("lab1", file=str(file), names=("train",))

    with run.record_start(""):
        run.mark_finished_if(lambda _: True)
        other = RemoteRun("lab2", file="/copy.toml", names=("train",))
        with pytest.raises(RequestRefused, match="cannot move"), other.record_start(""):
            pass
    assert [(one.host, one.is_open) for one in runs_on_controllers()] == [("lab1", True)]

    run.mark_finished_if(lambda _: True)
    assert [one.is_open for one in runs_on_controllers()] == [False]


def test_a_remote_controller_cannot_make_the_cli_read_an_arbitrary_local_shape_file(file):
    file.write_text(FAR)
    run = RemoteRun("lab1", file="/started.toml")

    assert commands._load_project_if_applied_here(str(file), run, Options(verb="restart")) is None


def test_new_machines_are_refused_if_the_current_inputs_cannot_go_to_the_controller(file):
    run = RemoteRun("lab1", file=str(file))
    plain, replacing = Options(verb="restart"), Options(verb="restart", new_machine=True)
    file.write_text(f'{FAR}\n[groups.api]\ncommand = "serve"\ninputs = {{ model = "gone.pt" }}\n')

    assert commands._load_project_for_upload(str(file), run, plain) is None
    with pytest.raises(RequestRefused, match=r"gone\.pt"):
        commands._load_project_for_upload(str(file), run, replacing)


def test_multiplexed_streams_flow_independently_until_their_shared_connection_breaks():
    with ExitStack() as opened:
        ends = [opened.enter_context(end) for end in socket.socketpair()]
        near, far = (
            link.ControllerLink(end.fileno(), end.fileno(), is_host=end is ends[1], broken=bool)
            for end in ends
        )
        full, other = near.open(), near.open()
        full.write(bytes(link.WINDOW_BYTES))
        writer = link.run_on_daemon_thread(full.write, b"waits")
        other.write(b"passes")

        unread, read = far.accepted.get(), far.accepted.get()
        assert read.read() == b"passes" and writer.is_alive()
        assert len(unread.read()) == link.WINDOW_BYTES and unread.read() == b"waits"
        ends[0].shutdown(socket.SHUT_RDWR)
        for one in near, far:
            one.reader.join()
        with pytest.raises(link.Broken):
            read.read()


def test_a_download_that_breaks_leaves_the_other_streams_of_its_connection_open(monkeypatch):
    found = requests.RunOutputsReply(True, [requests.OutputFolder("/outputs/t-0", "key", None)], 0)
    monkeypatch.setattr(outputs, "query_run_outputs", lambda *_: found)
    with ExitStack() as opened:
        ends = [opened.enter_context(end) for end in socket.socketpair()]
        near, far = (
            link.ControllerLink(end.fileno(), end.fileno(), is_host=end is ends[1], broken=bool)
            for end in ends
        )
        attached, printing = near.open(), far.accepted.get()
        link.run_on_daemon_thread(lambda: far.accepted.get().__exit__())
        run = RemoteRun("lab1", outputs=("/outputs",))

        with pytest.raises(link.Broken):
            outputs.download_outputs(near, run, print, again=False)

        printing.write(b"still running")
        assert attached.read() == b"still running"
        ends[0].shutdown(socket.SHUT_RDWR)
        for side in near, far:
            side.reader.join()


@pytest.mark.process
def test_the_cli_module_for_remote_controllers_avoids_slow_imports():
    program = "import sys, cluster_reconciler.actors.interfaces.cli.controller.commands; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", program], text=True).split()

    assert {"asyncio", "cluster_reconciler.messages", "importlib.metadata"}.isdisjoint(modules)


@pytest.mark.process
def test_a_controller_gets_what_it_needs_to_read_event_files_and_no_more(file, tmp_path):
    if find_spec("tensorboard") is None:
        lacks("the extra tensorboard")
    file.write_text(f"{FAR}restart = 'never'\nsummary = 'runs'")
    loading = load(str(file))
    project = project_to_upload(loading.loaded, loading.files, RemoteRun("lab1", file=str(file)))

    tree = package.list_installation_files(
        project.run.extras, (), package.platform_facts(), str(tmp_path), print
    )

    for entry in (entry for entry in tree.entries if entry.key in tree.sources):
        (path := tmp_path / "release" / entry.path).parent.mkdir(parents=True, exist_ok=True)
        path.symlink_to(tree.sources[entry.key].path)
    program = "from cluster_reconciler.actors.results.series import formats; formats._load_event_decoder()"
    subprocess.run([sys.executable, "-S", "-c", program], cwd=tmp_path / "release", check=True)
    assert not (tmp_path / "release/numpy").exists()
