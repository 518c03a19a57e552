"""What the keys of each kind become.  The texts of their faults are in `goldens/kinds_*`."""

from pathlib import Path

import pytest

from cluster_reconciler import ProviderMount
from cluster_reconciler.actors.runs.shape_files.comparison import plan_shape_file_changes
from cluster_reconciler.executors import kinds
from cluster_reconciler.executors.providers.docker import settings
from tests.kits.cli.shape_file_kit import read, told


def docker(provider="", group=""):
    return read(f'[providers.docker]\n{provider}\n[groups.w]\nprovider = "docker"\n{group}')


def test_a_group_overrides_the_defaults_of_its_provider():
    loading = docker(
        'image = "a"\ngpus = 2\ncpus = 2\nmemory = "1g"\nmounts = ["./in:/in:ro", "old:/out"]',
        'image = "b"\nmemory = ""\nshape.options.gpus = "all"\nmounts = ["~/out:/out", "v:/v"]',
    )
    [group] = loading.loaded.shape.groups
    assert (group.shape.image, group.shape.options) == ("b", {"gpus": "all", "cpus": "2"})
    assert group.boot.mounts == (
        ProviderMount(str(Path(loading.file).parent / "in"), "/in", readonly=True),
        ProviderMount(str(Path.home() / "out"), "/out"),
        ProviderMount("v", "/v"),
    )
    assert loading.cautions == ()
    assert [
        "copy",
        "gpu",
        "ignore_gpu_use",
        "image",
        "mounts",
        *settings.OPTIONS,
        *settings.LISTS,
    ] == [*kinds.kind_of("docker").group_keys]


def test_docker_specific_settings_in_a_shape_file_are_carried_into_the_group_spec():
    keys = 'ulimits = ["memlock=-1", "stack=8"]\nmounts = ["/a:/b:z,ro"]\n'
    loading = docker('image = "a"\nipc = "host"', keys + 'env = { a.b = "x", c-d = 1 }')
    [group] = loading.loaded.shape.groups
    assert group.shape.options == {
        "ipc": "host",
        "ulimits": "memlock=-1 stack=8",
        "enable": "ipc ulimits",
    }
    assert group.boot.mounts == (ProviderMount("/a", "/b", True, ("z",)),)
    assert group.boot.env == {"a.b": "x", "c-d": "1"}


@pytest.mark.parametrize(
    ("own", "ports"), [("", "80"), ('ports = ["1:2", "3"]', "1:2 3"), ("ports = []", None)]
)
def test_a_docker_group_overrides_the_ports_of_its_provider(own, ports):
    [group] = docker('image = "a"\nports = ["80"]', own).loaded.shape.groups
    assert group.shape.options.get("ports") == ports


def test_editing_a_providers_default_image_plans_to_replace_nodes_but_not_to_restart_the_reconciler():
    plan = plan_shape_file_changes(docker('image = "a"\ncpus = 1'), docker('image = "b"'))
    assert (plan.counts.replaced, plan.settings) == (1, ())


def test_plan_reports_no_change_when_a_setting_moves_from_the_provider_table_to_the_group():
    without_table = read('[groups.w]\nprovider = "docker"\nimage = "a"\ngpus = "1"')
    plan = plan_shape_file_changes(docker('image = "a"\ngpus = 1.0'), without_table)
    assert plan.valid and not plan.changed


def test_only_local_paths_in_provider_settings_are_made_absolute():
    table = '{ kind = "ssh", hosts = ["a"], state_dir = "~/nodes", copy = "." }'
    loading = read(f'providers.a = {table}\nproviders.b = {table}\ngroups.w.provider = "a"')
    assert loading.loaded.providers["a"].settings == {"hosts": ("a",), "state_dir": "~/nodes"}
    assert loading.loaded.shape.groups[0].shape.options == {"copy": str(Path(loading.file).parent)}


def test_a_providers_explicit_kind_setting_overrides_the_kind_that_its_name_implies():
    assert docker('kind = "process"').loaded.providers["docker"].kind == "process"


@pytest.mark.slow
@pytest.mark.parametrize("kind", [*kinds.BUILT_IN, "a:B"])
def test_invalid_values_for_any_provider_key_give_errors_and_never_crash(kind):
    of_providers = {key for each in kinds.built_in_kinds().values() for key in each.provider_keys()}
    for value in '""', '"\\u0000"', '"~no/:"', "-1", "nan", "true", '[1, ""]', '["a"]', "{}":
        table, group = (
            "".join(f"{key} = {value}\n" for key in keys)
            for keys in (of_providers, kinds.all_group_keys())
        )
        assert told(f'[providers.p]\nkind = "{kind}"\n{table}[groups.w]\nprovider = "p"\n{group}')
