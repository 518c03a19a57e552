"""Nodes of one group on one machine: each can have a port of its own, or learns who has its port."""

import pytest

from cluster_reconciler import Group, ShapeFileError
from cluster_reconciler.messages import ReadyCheck
from cluster_reconciler.messages.boot import ready_check_for_node
from tests.kits.control.fixtures import user  # noqa: F401
from tests.kits.ports import free_port
from tests.kits.process.servers import serve
from tests.kits.waiting import until

# ruff: noqa: F811  # `user` is a fixture

SERVE = serve("$CLUSTER_RECONCILER_PORT")


@pytest.mark.parametrize(
    ("written", "own"),
    [
        ("http://localhost:8000/a:8000?b=8000", "http://localhost:8020/a:8000?b=8000"),
        ("https://me:8000@[::1]", "https://me:8000@[::1]:463"),
    ],
)
def test_a_per_replica_port_offset_changes_only_the_port_in_the_readiness_check_url(written, own):
    assert ready_check_for_node(ReadyCheck(http=written, port_step=10), "a-b-2") == ReadyCheck(
        http=own
    )


@pytest.mark.parametrize(
    ("ready", "said"),
    [
        ({"port": 65_535, "port_step": 1}, "would have port 65536"),
        ({"output": "up", "port_step": 1}, "port or http together with this key"),
        ({"port": 80, "port_step": -1}, "port_step: expected"),
    ],
)
def test_an_invalid_port_offset_between_replicas_is_rejected(ready, said):
    with pytest.raises(ShapeFileError, match=said):
        Group("g", count=2, command="serve", ready=ready)


def test_the_ports_of_two_groups_must_not_overlap(user):
    group = "[groups.{}]\ncount = 2\ncommand = 'x'\nready = {{ port = {}, port_step = 1 }}\n"
    (user.folder / "cluster.toml").write_text(group.format("a", 8000) + group.format("b", 8001))

    assert 'group "a" has port 8001' in user("validate")


@pytest.mark.process
def test_the_suggested_port_step_setting_resolves_a_port_conflict_between_replicas(user):
    port = free_port(2)
    text = (
        f"[groups.w]\ncount = 2\ncommand = {SERVE!r}\nready.http = 'http://localhost:{port}/200'\n"
    )
    (user.folder / "cluster.toml").write_text(f"name = 'api'\n{text}")
    assert "ready.port_step = 1" in user("up -d --timeout 10ms", 4)

    until(lambda: f"port {port} is taken by node w-" in user("status"), "it is named")
    assert "of run api on the same machine; set ready.port_step = 1" in " ".join(user.out.split())

    (user.folder / "cluster.toml").write_text(f"name = 'api'\n{text}ready.port_step = 1\n")
    # w-1 may hold the port of w-0, and an update keeps the last running replica.
    user("apply --yes --no-wait")
    user("stop w-1 --no-wait")
    user("start w-1 --timeout 1h")
    for index in 0, 1:
        shown = user(f"exec w-{index} -- printenv CLUSTER_RECONCILER_PORT")
        assert shown.split() == [str(port + index)]
    user("down")
