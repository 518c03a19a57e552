"""Names of kinds and values of `env` that a later release has given a meaning."""

import json
import warnings
from pathlib import Path

import pytest

from cluster_reconciler import Group
from cluster_reconciler.actors.shapes.shape_file import load
from cluster_reconciler.executors.kinds import BUILT_IN, LATER_BUILT_IN
from cluster_reconciler.executors.kinds.entry import ProviderEntry

PLUG_IN = """
import os
from cluster_reconciler import ProcessProvider

def make(unattended, queue=""):
    return ProcessProvider(state_dir=os.environ["SITE_NODES"], unattended=unattended)
"""
NODE = 'command = "echo started >> $STARTS; exec sleep 300"\nenv.STARTS = "env:SITE_STARTS"\n'


@pytest.fixture
def site(tmp_path, monkeypatch):
    """A package that offers a plug-in under the name of each built-in kind."""
    info = tmp_path / "site/site_kinds-1.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text("Name: site_kinds\nVersion: 1\n")
    offers = "".join(f"{kind} = site_kinds:make\n" for kind in BUILT_IN)
    (info / "entry_points.txt").write_text(f"[cluster_reconciler.providers]\n{offers}")
    (info.parent / "site_kinds.py").write_text(PLUG_IN)
    monkeypatch.syspath_prepend(info.parent)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("SITE_NODES", str(tmp_path / "nodes"))
    monkeypatch.setenv("SITE_STARTS", str(tmp_path / "starts"))
    return info.parent


def loading_of(text):
    Path("cluster.toml").write_text(f"run_id = 7\n{text}")
    return load("cluster.toml")


def on_kind(kind, keys=""):
    return f'[providers.lab]\nkind = "{kind}"\n{keys}\n[groups.w]\nprovider = "lab"\n{NODE}'


@pytest.mark.parametrize("kind", sorted(LATER_BUILT_IN))
def test_a_plug_in_is_chosen_when_the_built_in_provider_of_the_same_name_rejects_the_settings(
    site, kind
):
    loading = loading_of(on_kind(kind, 'queue = "long"'))

    assert loading.loaded.providers["lab"] == ProviderEntry(
        f"plug-in:{kind}", arguments={"queue": "long"}
    )
    [notice] = loading.cautions
    assert notice.is_notice and "providers.lab.queue" in notice.text


def test_a_built_in_provider_is_preferred_to_a_plug_in_of_the_same_name_and_the_user_is_told(
    site,
):
    loading = loading_of(on_kind("slurm"))

    assert loading.loaded.providers["lab"].kind == "slurm"
    assert any('kind = "site_kinds:make"' in each.text for each in loading.cautions)


def test_a_plug_in_named_docker_never_replaces_the_built_in_docker_provider(site):
    assert loading_of(on_kind("docker", 'queue = "long"')).loaded is None


def test_the_group_class_accepts_settings_for_a_plug_in_that_shares_a_built_in_providers_name(
    site,
):
    with warnings.catch_warnings(action="ignore"):
        group = Group("w", provider="ec2", image="debian-12", command="work")

    assert (group.shape.image, group.boot.lifecycle) == ("debian-12", None)


@pytest.mark.parametrize("kind", [*BUILT_IN, "plug-in:slurm"])
def test_saving_and_reloading_a_providers_configuration_preserves_which_kind_of_provider_it_is(
    kind,
):
    assert ProviderEntry.from_stored(ProviderEntry, ProviderEntry(kind).to_stored()).kind == kind


@pytest.mark.parametrize("kind", sorted(LATER_BUILT_IN))
def test_a_saved_run_keeps_its_plug_in_when_a_release_adds_a_built_in_provider_of_that_name(kind):
    stored = ProviderEntry("free").to_stored() | {"kind": kind}

    assert ProviderEntry.from_stored(ProviderEntry, stored).kind == f"plug-in:{kind}"


def test_a_run_on_a_built_in_provider_rejects_a_setting_meant_for_a_plug_in_of_the_same_name(
    site, tmp_path
):
    record = tmp_path / "state/cluster-reconciler/runs/7-abcdef/run.json"
    record.parent.mkdir(parents=True)
    run = {"providers": {"lab": ProviderEntry("slurm").to_stored()}}
    record.write_text(json.dumps({"version": 1, "providers": {}, "record": run}))

    assert loading_of(on_kind("slurm")).loaded.providers["lab"].kind == "slurm"
    [fault] = loading_of(on_kind("slurm", 'queue = "long"')).faults
    assert fault.found == '"queue"'
