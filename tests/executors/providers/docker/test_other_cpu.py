"""An image that is built for another CPU than the engine's."""

import json
from contextlib import ExitStack
from pathlib import Path

import pytest

from cluster_reconciler.executors.providers.docker.leases import ContainerLeases
from tests.kits.control.fixtures import user  # noqa: F401 - a fixture
from tests.kits.docker.docker_kit import IDLE, Lives, Node
from tests.kits.docker.engines import IMAGE, OTHER_CPU, foreign_files
from tests.kits.docker.servers import Registry, serving
from tests.kits.waiting import until

pytestmark = pytest.mark.server

CAUSE = "exec format error; the image is built for another CPU"


@pytest.fixture
def publish(tmp_path, user):  # noqa: F811
    """Returns a function that puts an image marked for another CPU into a registry."""
    with ExitStack() as stack:

        def publish(files):
            registry = stack.enter_context(serving(Registry(files, architecture=OTHER_CPU)))
            logins = {registry.host: {"username": "me", "auth": "bWU6d29yZA=="}}
            (tmp_path / "config.json").write_text(json.dumps({"auths": logins}))
            registry.go.set()
            return registry.image

        yield publish


def write(engine, groups):
    Path("cluster.toml").write_text(
        f"[providers.docker]\nhost = '{engine.host}'\nnetwork = 'host'\n{groups}"
    )


def group(name, image, keys=""):
    return f"[groups.{name}]\nprovider = 'docker'\nimage = '{image}'\ncommand = '{IDLE}'\n{keys}\n"


@pytest.mark.parametrize("keys", ["", "restart = 'never'"], ids=["service", "job"])
def test_up_exits_with_the_cause_if_the_image_is_for_another_cpu(user, engine, publish, keys):  # noqa: F811
    write(engine, group("w", publish(foreign_files()), keys))

    # The first `up` pulls the image, and the second finds it.
    for said in user("up", 2), user("up", 2):
        assert "w-0 gets no machine" in said and CAUSE in said
        assert "docker logs" not in said and engine.containers() == []


def test_a_run_under_way_warns_of_an_image_for_another_cpu(user, engine, publish):  # noqa: F811
    write(engine, group("web", IMAGE))
    user("up -d")

    write(engine, group("web", IMAGE) + group("w", publish(foreign_files()), "restart = 'never'"))
    user("apply --yes --no-wait")

    until(lambda: "the run continues" in user("events"), "it warns")
    assert CAUSE in user("status")
    assert not any(node["result"] for node in user.json("status")["nodes"])
    user("down")


def test_an_image_for_another_cpu_is_used_if_the_engine_can_run_it(make, publish):
    Node(make(image=publish(None))).start().ready()


def test_a_container_that_exits_unnoticed_before_its_command_has_its_log_quoted(
    make, engine, monkeypatch
):
    # given an image that names the wrong CPU, whose container exits only after the first check
    monkeypatch.setattr(
        ContainerLeases, "_inspect_after_first_start", lambda self, who, _: self.inspect(who)
    )
    node = Lives(make(image=engine.add_image("localhost/mislabelled:1", foreign_files())))

    reason = node.live(1).end().reason

    assert "exec format error" in reason.lower() and "docker logs" not in reason


def test_the_details_of_a_node_name_its_log_only_while_its_container_exists(make):
    node = Node(make()).start().ready()
    assert node.name in node.provider.describe_node(node.identity)["logs"]

    node.destroy()

    assert "logs" not in node.provider.describe_node(node.identity)
