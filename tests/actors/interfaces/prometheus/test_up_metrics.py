"""`--metrics` on the real command line, with real nodes."""

import os
import re
import signal
import socket
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder, active_run_folders
from cluster_reconciler.executors.providers.extras import install_command
from tests.kits.cli import selling_plug_in
from tests.kits.cli.process_kit import command  # noqa: F401
from tests.kits.metrics_kit import is_closed, promtool, scraped
from tests.kits.ports import free_port
from tests.kits.waiting import until

# ruff: noqa: F811

STEADY = """
name = "demo"
[groups.web]
command = "exec sleep 1000"
env = { TOKEN = "env:SECRET" }
"""
CRASHING = """
[groups.crash]
command = "echo $TOKEN >&2; exit 3"
env = { TOKEN = "env:SECRET" }
[retry]
initial_delay = "20ms"
"""


def port_of(running):
    running.wait_for("/metrics")
    return int(re.search(r"metrics are at http://127.0.0.1:(\d+)/metrics", running.errors)[1])


def holders_of(port, pids):
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
    sockets = {f"socket:[{row[9]}]" for row in rows if row[1] == f"0100007F:{port:04X}"}
    found = set()
    for pid in pids:
        with suppress(OSError):
            for descriptor in Path(f"/proc/{pid}/fd").iterdir():
                with suppress(OSError):
                    if os.readlink(descriptor) in sockets:
                        found.add(pid)
    return found


@pytest.mark.process
def test_up_with_the_metrics_flag_exports_the_failure_and_restart_counts_of_a_crashing_node(
    command, tmp_path
):
    (tmp_path / "cluster.toml").write_text(STEADY + CRASHING)
    up = command("up", "--metrics", "127.0.0.1:0", SECRET="hunter2-hunter2")
    port = port_of(up)

    def has_crashed_twice():
        page = scraped(port)
        restarts = sum(one.value for one in page.all("node_restarts_total", group="crash"))
        return restarts >= 2 and page.states("web") == {"running": 1}

    until(has_crashed_twice, lambda: up.out + up.errors)

    page, processes = scraped(port), up.processes()
    assert page("node_failures_total", run="demo", group="crash") >= 2
    assert page("node_restarts_total", group="web") == 0
    assert page("provider_call_duration_seconds_count", operation="create_lease") >= 2
    assert not re.search(r"hunter2|SECRET|sleep|echo|web-0", page.text)
    assert len(processes) > 1 and holders_of(port, processes) == {up.process.pid}
    up.send(signal.SIGINT)
    assert up.wait() == 130
    assert is_closed(port)
    promtool("check", "metrics", text=page.text)


@pytest.fixture
def taken():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()[1]


@pytest.fixture
def project(tmp_path, monkeypatch):
    """Its machines would be rented."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(selling_plug_in, "calls", [])
    (tmp_path / "cluster.toml").write_text(
        '[providers.shop]\nkind = "tests.kits.cli.selling_plug_in:Shop"\n'
        '[groups.g]\nprovider = "shop"\ncommand = "true"\n'
    )


@pytest.mark.parametrize("words", [["up", "-y"], ["up", "-y", "--service"], ["run", "true"]])
def test_a_busy_metrics_port_exits_2_before_anything_is_rented(project, taken, capfd, words):
    code = main([words[0], "--metrics", str(taken), *words[1:]])

    assert code == 2
    assert f"at 127.0.0.1:{taken}: the port is in use" in capfd.readouterr().err
    assert "create" not in selling_plug_in.calls
    assert active_run_folders() == []


@pytest.mark.parametrize("mode", [[], ["-d"]])
def test_the_metrics_flag_exits_2_if_its_address_is_invalid_or_prometheus_client_is_not_installed(
    project, capfd, monkeypatch, mode
):
    assert main(["up", *mode, "--metrics", "here"]) == 2
    assert "--metrics: expected an IP address and a port" in capfd.readouterr().err

    monkeypatch.setitem(sys.modules, "prometheus_client", None)

    assert main(["up", *mode, "--metrics", "0"]) == 2
    advice = f"(the extra [metrics]); run: {install_command('prometheus_client')}"
    assert advice in capfd.readouterr().err


def test_up_command_in_detached_mode_refuses_port_0_for_the_metrics_server(project, capfd):
    assert main(["up", "-d", "--metrics", "0"]) == 2
    assert "needs a fixed port other than 0" in capfd.readouterr().err


@pytest.mark.process
@pytest.mark.parametrize("ends", ["down", "service"])
def test_a_run_with_a_dead_reconciler_can_be_taken_down_even_if_another_process_holds_its_metrics_port(
    command, tmp_path, taken, ends
):
    (tmp_path / "cluster.toml").write_text(STEADY)
    refused = command("up", "-d", "--metrics", taken, SECRET="hunter2")
    assert refused.wait() == 2 and "the port is in use" in refused.errors
    port = free_port()
    up = command("up", "-d", "--metrics", port, SECRET="hunter2")
    assert up.wait() == 0 and port_of(up) == port
    until(lambda: scraped(port).states("web") == {"running": 1})
    (record,) = up.state.glob("**/run.json")
    folder = RunFolder(record.parent)
    os.kill(folder.pid(), signal.SIGKILL)
    until(lambda: is_closed(port) and folder.pid() is None)

    with socket.create_server(("127.0.0.1", port)):
        if ends == "down":
            ending = command("down")
        else:
            folder.mark_ending()
            ending = command("up", "--service", "--metrics", port, SECRET="hunter2")

        assert ending.wait() == 0, ending.errors
    up.await_nothing_left()


@pytest.mark.process
def test_run_command_serves_the_metrics_of_its_job(command, tmp_path):
    waits = "until [ -e go ]; do sleep 0.05; done"
    run = command("run", "--name", "sweep", "--metrics", "0", "--", "sh", "-c", waits)
    port = port_of(run)

    until(lambda: scraped(port).states("job") == {"running": 1}, lambda: run.errors)

    assert scraped(port)("nodes_wanted", run="sweep") == 1
    (tmp_path / "go").touch()
    assert run.wait() == 0
