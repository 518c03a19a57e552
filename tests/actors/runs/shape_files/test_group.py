"""`Group(...)` means what the same keys mean in a file."""

import pickle
from datetime import timedelta
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster_reconciler import (
    BootSpec,
    Cluster,
    ClusterShape,
    Group,
    ReadyCheck,
    RetryPolicy,
    RunNodeGroupSpec,
    ShapeFileError,
    load_shape,
)
from cluster_reconciler.actors.testing.cluster import SteppingCluster
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.executors.providers.digest import digest_of
from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.messages import expand_node_group
from tests.kits.waiting import DEADLINE_S

PROVIDERS = '[providers]\nlab = { kind = "ssh", hosts = ["a"] }\nbox.kind = "docker"\n'


@pytest.fixture(autouse=True)
def in_a_project(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)
    Path("app").mkdir()
    Path("key").write_text("secret")


def loaded(text):
    Path("cluster.toml").write_text(text)
    return load_shape("cluster.toml")


@pytest.mark.parametrize(
    ("keys", "text"),
    [
        ({}, ""),
        ({"count": 3, "command": "a", "max_unavailable": 1}, 'count = 3\ncommand = "a"\nmax_unavailable = 1'),
        ({"command": "a", "min_healthy_time": 30}, 'command = "a"\nmin_healthy_time = "30s"'),
        ({"stop_time": "90s"}, "stop_time = 90"),
        ({"stop_time": timedelta(milliseconds=1100)}, 'stop_time = "1100ms"'),
        ({"stop_time": 0, "ready": None}, "stop_time = 0"),
        ({"ready": {"port": 80, "every": "1s"}}, "ready = { port = 80, every = 1 }"),
        ({"ready": ReadyCheck(port=80)}, "ready.port = 80"),
        ({"args": ("a", Path("b")), "verify": ["c"]}, 'args = ["a", "b"]\nverify = ["c"]'),
        ({"env": {"A": Path("/a"), "K": "file:key"}}, 'env = { A = "/a", K = "file:key" }'),
        ({"boot": BootSpec(stdout_sources=("a",)), "stop_time": 1, "env": {"A": "b"}},
         'boot.stdout_sources = ["a"]\nstop_time = 1\nenv.A = "b"'),
        ({"provider": "lab", "copy": Path("app"), "command": "a", "setup": "b"},
         'provider = "lab"\ncopy = "./app"\ncommand = "a"\nsetup = "b"'),
        ({"provider": "box", "image": "a", "copy": Path("app"), "gpu": 1},
         'provider = "box"\nimage = "a"\ncopy = "./app"\ngpu = 1'),
        ({"provider": "box", "image": "a", "mounts": ["./app:/a:ro"], "gpus": 1, "cpus": 2},
         'provider = "box"\nimage = "a"\nmounts = ["./app:/a:ro"]\ngpus = "1"\ncpus = 2.0'),
    ],
)  # fmt: skip
def test_a_group_defined_in_python_equals_the_same_group_loaded_from_a_shape_file(keys, text):
    of_file = loaded(f"{PROVIDERS}[groups.w]\n{text}").shape

    shape = ClusterShape(groups=[Group("w", **keys)])

    assert shape.canonical() == of_file
    assert digest_of(shape.expand()["w-0"]) == digest_of(of_file.expand()["w-0"])


@pytest.mark.parametrize(
    ("keys", "text"),
    [
        ({"cuont": 2}, 'cuont: expected a known key, found "cuont" (did you mean "count"?)'),
        ({"count": True}, "count: expected an integer from 0 to 1000000, found true"),
        ({"ready": {}}, "ready: expected exactly one of port, http, command and output"),
        ({"args": "a b"}, "args: expected a list"),
        ({"args": {"a"}}, "args: expected a list"),
        ({"image": "a"}, "image: expected a key for kind process"),
        ({"provider": "docker", "memory": "lots"}, "memory: expected a size"),
        ({"provider": "lab", "copy": "absent"}, "a relative path begins at the current folder"),
        ({"env": "TOKEN=open-sesame"}, 'env: expected a table, found "TOKEN=***'),
    ],
)
def test_the_group_constructor_reports_an_invalid_setting_with_the_error_type_used_for_shape_files(
    keys, text
):
    with pytest.raises(ShapeFileError, match=r'^Group\("w"\): ') as raised:
        Group("w", **keys)

    assert text in str(raised.value) and len(raised.value.faults) == 1


def test_a_warning_from_the_group_constructor_points_to_the_callers_source_file():
    with pytest.warns(UserWarning, match="2 nodes on this machine cannot all have port 80") as seen:
        Group("w", count=2, ready={"port": 80})

    assert seen[0].filename == __file__


def test_the_python_api_accepts_a_docker_group_with_no_image_that_uses_another_nodes_address():
    group = Group("w", provider="docker", env={"DB": "address:db-0"})

    assert [*ClusterShape(groups=[Group("db"), group]).expand()] == ["db-0", "w-0"]


def test_the_group_constructor_returns_an_ordinary_group_spec_that_can_be_pickled():
    group = Group("w", command="a")

    assert type(group) is RunNodeGroupSpec and isinstance(group, Group)
    assert pickle.loads(pickle.dumps(group)) == group
    assert len(expand_node_group(replace(group, count=2))) == 2


@pytest.mark.process
def test_scaling_up_from_python_keeps_the_node_that_was_started_from_a_shape_file():
    command = "echo up; exec sleep 60"
    file = loaded(f'[groups.w]\ncommand = "{command}"\nready.output = "up"')
    with Cluster.start(file.shape, providers=file.make_providers()) as cluster:
        cluster.wait_converged(DEADLINE_S)
        [before] = cluster.status().nodes

        more = Group("w", count=2, command=command, ready={"output": "up"})
        cluster.update_desired(ClusterShape(groups=[more]))
        cluster.wait_converged(DEADLINE_S)

        kept, _ = cluster.status().nodes
        assert kept.attempt == before.attempt


def test_simulated_clusters_accept_their_groups_as_a_list():
    shape, retry = ClusterShape(groups=[Group("w", count=2)]), RetryPolicy()
    world = SteppingWorld(
        shape, retry=retry, providers=lambda now: [MemoryProvider(kind="process", now=now)]
    )

    world.run(60)

    assert world.ready == {"w-0", "w-1"}
    assert len(SteppingCluster(shape, retry=retry).drive()) == 2
