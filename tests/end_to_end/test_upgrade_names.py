"""Plug-ins whose name a later release has given to a built-in kind."""

from pathlib import Path

import pytest

from cluster_reconciler.actors.runs.shape_files.shape_file import load
from cluster_reconciler.executors.kinds import BUILT_IN, LATER_BUILT_IN
from cluster_reconciler.executors.kinds.entry import ProviderEntry

PLUG_IN = """
from cluster_reconciler import ProcessProvider

def make(queue=""):
    return ProcessProvider()
"""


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


def loading_of(text):
    Path("cluster.toml").write_text(f"run_id = 7\n{text}")
    return load("cluster.toml")


def on_kind(kind, keys=""):
    return (
        f'[providers.lab]\nkind = "{kind}"\n{keys}\n[groups.w]\nprovider = "lab"\ncommand = "true"'
    )


@pytest.mark.parametrize("kind", ["docker", "slurm"])
def test_a_plug_in_never_replaces_the_built_in_kind_of_its_name(site, kind):
    faults = loading_of(on_kind(kind, 'queue = "long"')).faults

    assert "providers.lab.queue" in [fault.path for fault in faults]


def test_a_plug_in_with_the_name_of_a_built_in_kind_is_selected_by_its_import_path(site):
    loaded = loading_of(on_kind("site_kinds:make", 'queue = "long"')).loaded

    assert loaded.providers["lab"] == ProviderEntry("site_kinds:make", arguments={"queue": "long"})


@pytest.mark.parametrize("kind", [*BUILT_IN, "plug-in:slurm"])
def test_saving_and_reloading_a_providers_configuration_preserves_which_kind_of_provider_it_is(
    kind,
):
    assert ProviderEntry.from_stored(ProviderEntry, ProviderEntry(kind).to_stored()).kind == kind


@pytest.mark.parametrize("kind", sorted(LATER_BUILT_IN))
def test_a_saved_run_keeps_its_plug_in_when_a_release_adds_a_built_in_provider_of_that_name(kind):
    stored = ProviderEntry("free").to_stored() | {"kind": kind}

    assert ProviderEntry.from_stored(ProviderEntry, stored).kind == f"plug-in:{kind}"
