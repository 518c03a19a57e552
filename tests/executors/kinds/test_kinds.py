"""A kind is one module and one line of the table, and a key is declared once."""

import json
import sys
from datetime import timedelta
from types import SimpleNamespace
from typing import Annotated

import msgspec
import pytest

from cluster_reconciler import Group, MachinesProvider, ProviderError
from cluster_reconciler.actors.runs.manager import run_identity
from cluster_reconciler.actors.runs.shape_files.comparison import plan_shape_file_changes
from cluster_reconciler.actors.runs.shape_files.schema.group_keys import GROUP_KEYS
from cluster_reconciler.actors.runs.shape_files.schema.json_schema import json_schema
from cluster_reconciler.executors import kinds
from cluster_reconciler.executors.kinds import login
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.kinds.key import Key, declared_keys
from cluster_reconciler.messages import LogicalNodeSpec, RunNodeGroupSpec
from cluster_reconciler.messages.money import NEXT_RENTAL_OPTIONS
from cluster_reconciler.messages.settings import SETTINGS, Edit
from tests.kits.cli.shape_file_kit import read, told


class Settings:
    zone: Annotated[
        str | None,
        Key("Where.", choices=("north", "south"), required=("a zone", '"north"'), locates=True),
    ]
    patience: Annotated[timedelta | None, Key("How long.")]
    api_key: Annotated[str | None, Key("Who.", secret=True)]


class GroupKeys:
    bid: Annotated[float | None, Key("How much.", bounds=(0, 9), to="shape.options.bid")]


class RefusingCloud:
    def __init__(self, settings):
        self.settings, self.is_closed = settings, False

    def create(self, *arguments):
        raise ProviderError(f"{self.settings['api_key']} is refused")

    list = address = destroy = create

    def close(self):
        self.is_closed = True


class Toy(login.MachinesKind):
    settings = declared_keys(Settings) | login.SETTINGS
    group_keys = declared_keys(GroupKeys) | login.GROUP_KEYS

    def make(self, request):
        self.cloud = RefusingCloud(request.settings)
        return login.provider_from_machines(self.cloud, request)


FILE = """groups.w.provider = "toy"
[providers.toy]
zone = "north"
patience = "2m"
api_key = "env:TOY_KEY"
bid = 2
"""


@pytest.fixture
def toy(monkeypatch, tmp_path):
    kinds.kind_of("a:PlugIn")  # Its import must not see the toy, whose keys it would keep.
    kind = Toy()
    monkeypatch.setitem(sys.modules, "toy_kind", SimpleNamespace(KIND=kind))
    monkeypatch.setitem(kinds.BUILT_IN, "toy", "toy_kind")
    monkeypatch.setenv("TOY_KEY", "open-sesame")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    return kind


def test_a_registered_provider_kind_appears_in_the_json_schema(toy):
    tables = json_schema()["$defs"]

    assert tables["ToyProvider"]["required"] == ["zone"]
    assert tables["ToyProvider"]["properties"]["zone"]["enum"] == ["north", "south", None]
    assert tables["Group"]["properties"]["bid"]["maximum"] == 9


@pytest.mark.parametrize(
    ("right", "wrong", "text"),
    [
        ('"north"', '"nort"', 'expected "north" or "south"'),
        ('zone = "north"', "", 'write zone = "north" below [providers.toy]'),
        ("zone", "zome", 'did you mean "zone"?'),
        ("bid = 2", "bid = 10", "a number from 0 to 9"),
        ('provider = "toy"', "bid = 1", "this key is for kind toy"),
        ("env:TOY_KEY", "env:", "a reference to a secret"),
    ],
)
def test_invalid_settings_of_a_registered_provider_kind_are_reported(toy, right, wrong, text):
    [fault] = told(FILE.replace(right, wrong))

    assert text in fault


def test_a_registered_provider_kind_receives_its_settings_and_masks_secrets_in_errors(toy):
    [provider] = read(FILE).loaded.make_providers()

    with pytest.raises(ProviderError, match=r"\*\*\* is refused"):
        provider.list_leases(1)
    provider.close()

    assert isinstance(provider, MachinesProvider) and provider.kind == "toy"
    assert toy.cloud.settings == {
        "zone": "north",
        "patience": timedelta(minutes=2),
        "api_key": "open-sesame",
    }


def test_a_failure_to_construct_one_provider_closes_the_providers_already_constructed(toy):
    loaded = read(
        f'{FILE}[providers.b]\nkind = "toy"\nzone = "south"\napi_key = "env:UNSET"'
    ).loaded

    with pytest.raises(ProviderError, match=r"providers\.b: api_key = env:UNSET"):
        loaded.make_providers()

    assert toy.cloud.is_closed


def test_settings_of_a_custom_provider_type_show_in_plan_diffs_and_round_trip_through_json(toy):
    old, new = read(FILE), read(FILE.replace("north", "south").replace("= 2", "= 3"))
    entry = old.loaded.providers["toy"]

    plan, stored = (
        plan_shape_file_changes(old, new),
        json.dumps(run_identity.to_json_without_webhook_urls(entry)),
    )

    assert (plan.counts.replaced, [each.path for each in plan.settings]) == (
        1,
        ["providers.toy.zone"],
    )
    assert (
        msgspec.json.decode(stored, type=ProviderEntry, dec_hook=ProviderEntry.from_stored) == entry
    )
    assert entry.location_settings() != new.loaded.providers["toy"].location_settings()
    assert Group("w", provider="toy", bid=2).shape == old.loaded.shape.groups[0].shape


def test_provider_settings_saved_by_version_0_2_still_match_an_unchanged_shape_file():
    stored = {"kind": "ssh", "hosts": ["a"], "lost_after": "PT9S", "python": "", "image": None}
    loaded = read('groups = []\n[providers.ssh]\nhosts = ["a"]\nlost_after = 9\npython = ""').loaded

    assert ProviderEntry.from_stored(ProviderEntry, stored) == loaded.providers["ssh"]


def test_each_group_setting_correctly_declares_whether_changing_it_replaces_nodes():
    in_place = {name for name, setting in SETTINGS.items() if setting.edit is Edit.IN_PLACE}
    in_place.remove("requirements")  # Not its path counts, but the digest of its files.
    of_next = {name.removeprefix("rent_") for name in NEXT_RENTAL_OPTIONS}

    # A file gives `providers` as a list under the key `provider`, and implies `rolls_by_default`.
    without_key = {*RunNodeGroupSpec.__struct_fields__} - GROUP_KEYS.keys()
    assert without_key == {"providers", "rolls_by_default"}
    for key in (GROUP_KEYS | kinds.all_group_keys()).values():
        assert key.help
        is_of_nodes = key.path_in_spec[0] in LogicalNodeSpec.__struct_fields__
        assert key.replaces == (is_of_nodes and key.name not in {*in_place, *of_next}), key.name


def test_the_table_of_variables_has_those_of_every_built_in_kind():
    declared = {
        name: kind.variables for name, kind in kinds.built_in_kinds().items() if kind.variables
    }

    assert declared == kinds.VARIABLES


@pytest.mark.parametrize(
    ("fact", "expected"),
    [
        ("rents", {"ec2", "vast"}),
        ("is_free", {"process", "docker", "ssh", "slurm", "kubernetes"}),
        ("is_local", {"process"}),
        ("is_one_computer", {"process", "docker"}),
        ("has_hosts", {"ssh"}),
        ("has_engine", {"docker"}),
        ("is_ephemeral", {"kubernetes"}),
        ("can_run_reconciler", {"slurm"}),
    ],
)
def test_a_fact_holds_for_its_own_kinds_and_is_not_assumed_of_a_plug_in(fact, expected):
    names = "process", "docker", "ssh", "slurm", "kubernetes", "ec2", "vast", "a-plug-in"

    assert {name for name in names if getattr(kinds.kind_of(name), fact)} == expected
