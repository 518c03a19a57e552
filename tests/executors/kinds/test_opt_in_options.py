"""Options that 0.2.0 ignored on its three kinds are still ignored, unless a short key wrote them."""

from pathlib import Path

import pytest

from cluster_reconciler import BootSpec, Cluster, Group, RunNodeGroupSpec, load_shape
from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.actors.runs.shape_files.checks import jobs, omitted_paths
from cluster_reconciler.executors import kinds
from cluster_reconciler.executors.providers.common.options import RemoteOptions
from cluster_reconciler.executors.providers.digest import digest_of
from cluster_reconciler.executors.providers.docker import containers
from cluster_reconciler.executors.providers.gpus.choice import gpu_requirement_of
from cluster_reconciler.executors.providers.kubernetes.manifest import build_pod_manifest
from cluster_reconciler.executors.providers.process import ProcessProvider
from cluster_reconciler.executors.providers.process.working_folder import ProcessOptions
from cluster_reconciler.executors.providers.ssh.placement import SshOptions
from cluster_reconciler.messages import ClusterShape, DesiredNodeShape
from tests.kits.waiting import DEADLINE_S

RELEASED = """
run_id = 7
[providers.ssh]
hosts = ["a"]
[providers.docker]
image = "a"
[groups.here]
command = "true"
shape.options = { gpu = "all", ignore_gpu_use = "false", copy = "absent", workdir = "inside" }
[groups.there]
provider = "ssh"
command = "true"
copy = "/tmp"
shape.options = { gpu = "all", hosts = "b" }
[groups.boxed]
provider = "docker"
command = "true"
gpus = 1
shape.options = { gpu = "1", copy = "/absent/", devices = "any", ipc = "", ulimits = "none" }
"""
DIGESTS = {
    "here-0": "1-77cf3c3ad6a593b3acd6c961",
    "there-0": "1-318f45ab116fd737db6c9b5a",
    "boxed-0": "1-8256a5ed387a169a49224e8b",
}
"""As 0.2.0 computes them."""
READ_BY_RELEASE = {
    "process": set(),
    "ssh": {"copy"},
    "docker": {"gpus", "memory", "cpus", "network", "shm_size", "user", "ports"},
}


@pytest.fixture(autouse=True)
def in_a_project(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)


@pytest.fixture(autouse=True)
def no_scan_of_copied_folders(monkeypatch):
    """A recorded digest includes the path /tmp, and a scan of that would outlast the test."""
    monkeypatch.setattr(jobs, "_find_copy_folder_surprises", lambda *_: ({}, [], []))
    monkeypatch.setattr(omitted_paths, "check_omitted_paths", lambda *_, **__: None)


def written(text, name="cluster.toml"):
    Path(name).write_text(text)
    return name


def nodes(text):
    return load_shape(written(text)).shape.expand()


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_a_shape_file_written_for_version_0_2_still_produces_the_same_node_specs():
    specs = nodes(RELEASED)

    assert {name: digest_of(spec) for name, spec in specs.items()} == DIGESTS
    assert [gpu_requirement_of(spec) for spec in specs.values()] == [None] * 3
    assert SshOptions.of(specs["there-0"].shape.options).hosts == ""
    request = containers.container_creation_request(specs["boxed-0"], {}, (), {}, {}, 1)
    assert not request["HostConfig"].get("Devices")
    assert containers.COPY_OF not in request["Labels"]


def test_validate_command_warns_of_each_option_that_the_provider_ignores_and_says_how_to_enable_it(
    capsys,
):
    assert main(["validate", written(RELEASED)]) == 0

    told = capsys.readouterr().out
    assert told.count("warning: this kind of provider ignores this") == 11
    assert "to use it, write hosts in the group itself" in told


@pytest.mark.process
def test_a_local_node_ignores_newer_options_such_as_gpu_unless_the_user_opts_in():
    options = {"gpu": "all", "copy": "/absent", "workdir": "inside", "join_after": "0.05"}
    group = RunNodeGroupSpec(
        7, "w", "w", 1, "process", DesiredNodeShape(options=options),
        BootSpec(start_swactor_command="exec sleep 600"),
    )  # fmt: skip

    with Cluster.start(ClusterShape(7, 1, (group,)), providers=[ProcessProvider()]) as cluster:
        cluster.wait_converged(DEADLINE_S)

        assert not cluster.edited_code()


@pytest.mark.parametrize("name", READ_BY_RELEASE)
def test_every_provider_option_added_since_version_0_2_requires_the_user_to_opt_in(name):
    kind = kinds.kind_of(name)
    options = {key.name for key in kind.group_keys.values() if key.to.startswith("shape.options.")}

    assert {*kind.opt_in} == options - READ_BY_RELEASE[name]


@pytest.mark.parametrize(
    ("provider", "group"),
    [
        ("", "gpu = 2"),
        ("gpu = 2", ""),
        ("gpu = 1", "shape.options.gpu = '2'"),
        ("", "shape.options = { gpu = '2', enable = 'gpu' }"),
    ],
)
def test_all_ways_of_requesting_gpus_in_a_shape_file_are_equivalent(provider, group):
    [spec] = nodes(f"[providers.process]\n{provider}\n[groups.w]\ncommand = 'a'\n{group}").values()

    assert spec.shape.options == {"gpu": "2", "enable": "gpu"}
    assert gpu_requirement_of(spec).count == 2


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_setting_a_workdir_does_not_opt_a_group_in_to_the_gpu_option():
    [spec] = nodes("[groups.w]\ncommand = 'a'\nworkdir = '.'\nshape.options.gpu = 'all'").values()

    assert (ProcessOptions.of(spec.shape.options).workdir, gpu_requirement_of(spec)) == (
        str(Path.cwd()),
        None,
    )


def test_passing_an_option_as_a_group_keyword_argument_opts_in_to_that_option():
    group = Group("w", provider="lab", command="a", gpu=2, copy=".", hosts="a100", ipc="host")

    assert group.shape.options["enable"] == "copy gpu hosts ipc"


def test_plan_output_shows_an_added_gpu_setting_without_internal_bookkeeping(
    capsys,
):
    text = "run_id = 7\n[groups.w]\ncommand = 'a'\n"
    old, new = written(text, "old.toml"), written(text + "gpu = 1", "new.toml")

    main(["plan", new, "--from", old])

    told = capsys.readouterr().out
    assert 'gpu: nothing -> "1"' in told
    assert "enable" not in told


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize(
    ("key", "folder"),
    [
        ("shape.options.workdir = '/a'", ""),
        ("sbatch = '--chdir=/a'", ""),
        ("workdir = '/a/'", "/a"),
        ("workdir = '$HOME/a'", "~/a"),
    ],
)
def test_a_slurm_job_honors_workdir_as_a_group_setting_but_ignores_it_in_the_options_table(
    key, folder, capsys
):
    [spec] = nodes(f"[groups.w]\ncommand = 'a'\nprovider = 'slurm'\n{key}").values()

    assert RemoteOptions.of(spec.shape.options).workdir == folder
    assert main(["validate", "cluster.toml"]) == (2 if "--chdir" in key else 0)
    assert (
        "is not a folder on this machine" if folder else "write workdir"
    ) in capsys.readouterr().out


def test_strict_validation_accepts_the_sbatch_chdir_option_with_a_notice(capsys):
    # given a Slurm group with --chdir, whose command changes to that folder itself
    nodes("[groups.w]\ncommand = 'cd /x; a'\nprovider = 'slurm'\nsbatch = '--chdir=/x'")

    # when the file is checked strictly, then it passes with a notice
    assert main(["validate", "--strict", "cluster.toml"]) == 0
    assert "notice: --chdir in sbatch" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("first", "second", "lacks"),
    [("", ".", False), ("", "~/a", True), ("workdir = '~/a'", "~/a", False)],
)
def test_validate_command_warns_if_a_job_would_not_find_its_dependencys_outputs_in_its_workdir(
    first, second, lacks, capsys
):
    job = "command = 'a'\nprovider = 'slurm'\nrestart = 'never'"
    text = f"[groups.a]\n{job}\noutputs = ['a']\n{first}\n[groups.b]\n{job}\nafter = ['a']\n"

    assert main(["validate", written(f"{text}workdir = '{second}'")]) == 0

    assert ("lacks the outputs of a" in capsys.readouterr().out) == lacks


@pytest.mark.parametrize(("key", "limit"), [("shape.disk_gb = 10", None), ("disk = 10", "10Gi")])
def test_a_pods_ephemeral_storage_limit_is_set_by_the_disk_key_but_not_by_the_disk_gb_key(
    key, limit
):
    text = f'[groups.w]\nprovider = "kubernetes"\nimage = "a"\ncommand = "true"\n{key}'
    [group] = load_shape(written(text)).shape.groups

    [container] = build_pod_manifest("w", {}, group.shape, ["sh"], [])["spec"]["containers"]

    assert container["resources"]["limits"].get("ephemeral-storage") == limit


def test_a_groups_disk_setting_is_passed_to_a_plug_in_provider_in_the_disk_gb_field():
    text = '[providers.shop]\nkind = "shop:Shop"\n[groups.w]\nprovider = "shop"\ncommand = "true"'

    [group] = load_shape(written(f"{text}\ndisk = 50")).shape.groups

    assert (group.shape.disk_gb, dict(group.shape.options)) == (50, {})
