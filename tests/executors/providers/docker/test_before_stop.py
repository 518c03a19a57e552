"""`before_stop` in a container, with both kinds of first process."""

import pytest

from cluster_reconciler.executors.providers.docker.scripts import lives
from cluster_reconciler.executors.providers.docker.scripts import node as node_scripts
from cluster_reconciler.messages.boot import LEFT_TO_COMMAND
from tests.kits.docker.docker_kit import Lives, Node, seconds
from tests.kits.docker.engines import root_files
from tests.kits.log_kit import logged
from tests.kits.waiting import NEVER

pytestmark = pytest.mark.server


LONG = seconds(600)
SERVER = "trap 'echo TERM; exit' TERM; echo on; sleep 1000 & wait"


@pytest.mark.parametrize(
    "shell",
    [
        "busybox",
        "sh",
        "bash",
    ],
)
def test_docker_before_stop_hook_runs_before_sigterm_with_the_node_env_and_its_failure_is_logged(
    make, engine, shell
):
    provider = make(image=engine.add_image(f"localhost/with:{shell}", root_files(shell)))
    line = "sleep 1000 & echo \"$CLUSTER_RECONCILER_NODE $A\" '$A'; exit 3"
    node = Node(provider, SERVER, before_stop=line, env={"A": "it's"}, stop_time=LONG)
    node.start().prints("on")

    with logged("WARNING", "{message}") as warnings:
        node.destroy()

    fault = "`before_stop` exited with code 3; see the node's logs"
    assert warnings == [f"web-0: {fault}"]
    node.lines.remove(f"[cluster-reconciler] {fault}")
    assert node.lines == ["on", "web-0 it's $A", "TERM"]


@pytest.mark.parametrize("has_lives", [False, True])
def test_a_hanging_docker_before_stop_hook_is_killed_in_time_to_send_sigterm(
    make, has_lives, tmp_path, monkeypatch
):
    # Given a container whose clock moves only when `before_stop` steps it past its own time limit
    scripts, limit = lives if has_lives else node_scripts, (NEVER - LEFT_TO_COMMAND).seconds
    stepped = scripts.FIRST_PROCESS.replace("/proc/uptime", "/t/uptime")
    monkeypatch.setattr(scripts, "FIRST_PROCESS", stepped)
    (tmp_path / "uptime").write_text("1000.00 0\n")
    hangs = f"trap '' TERM; echo {1000 + limit}.01 0 1<>/t/uptime; sleep 1000; :"
    provider, boot = make(mounts=[f"{tmp_path}:/t"]), {"before_stop": hangs, "stop_time": NEVER}
    if has_lives:
        node = Lives(provider).live(1, SERVER, **boot)
    else:
        node = Node(provider, SERVER, **boot).start()
    node.prints("on")

    with logged("WARNING", "{message}") as warnings:
        node.stop(1) if has_lives else node.destroy()

    late = f"web-0: `before_stop` was killed after {limit} s; if it needs longer, raise stop_time"
    assert warnings == [late]
    assert "TERM" in node.lines
