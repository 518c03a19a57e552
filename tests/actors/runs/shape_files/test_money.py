"""`budget`, `owner`, and the keys of groups whose machines are rented."""

import json
import sys
from datetime import timedelta
from types import SimpleNamespace
from typing import Annotated

import jsonschema
import msgspec
import pytest

from cluster_reconciler import Group, LoadedShape, load_shape
from cluster_reconciler.actors.runs.manager import run_identity
from cluster_reconciler.actors.runs.shape_files.comparison import (
    describe_node_changes,
    plan_shape_file_changes,
)
from cluster_reconciler.actors.runs.shape_files.faults import Notice
from cluster_reconciler.actors.runs.shape_files.schema.json_schema import json_schema
from cluster_reconciler.executors import kinds
from cluster_reconciler.executors.kinds import login
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.kinds.key import Key, declared_keys
from cluster_reconciler.messages import Lifecycle
from cluster_reconciler.messages.money import Budget
from tests.kits.cli.shape_file_kit import read, told

DOLLARS = "expected an amount of US dollars above 0, such as 2.50"


class OwnKeys:
    image: Annotated[
        str | None,
        Key("A disk.", to="shape.image", expected=lambda v: None if v.isupper() else "capitals"),
    ]


class Sky(login.CloudKind):
    group_keys = login.CloudKind.group_keys | declared_keys(OwnKeys)

    def make(self, request):
        return request


@pytest.fixture(autouse=True)
def sky(monkeypatch):
    kinds.kind_of("a:PlugIn")  # Its import must not see this kind, whose keys it would keep.
    monkeypatch.setitem(sys.modules, "sky_kind", SimpleNamespace(KIND=Sky()))
    monkeypatch.setitem(kinds.BUILT_IN, "sky", "sky_kind")


def file(group="", top="budget.total = 5", table="", kind="sky"):
    return f'{top}\n[providers.p]\nkind = "{kind}"\n{table}\n[groups.w]\nprovider = "p"\n{group}'


def spec(*parts, **more):
    return read(file(*parts, **more)).loaded.shape.groups[0]


def test_the_budget_and_owner_in_a_shape_file_are_unchanged_after_saving_to_json_and_reloading():
    top = 'owner = "ada"\nbudget = { per_hour = 2, total = 25.5, margin = "10m" }'

    loaded = run_identity.normalize_for_storage(read(file(top=top)).loaded)

    assert loaded.shape.budget == Budget(2.0, 25.5, timedelta(minutes=10))
    assert loaded.make_provider("p").owner == "ada"
    stored = json.dumps(run_identity.to_json_without_webhook_urls(loaded))
    again = msgspec.json.decode(stored, type=LoadedShape, dec_hook=ProviderEntry.from_stored)
    assert again == loaded


@pytest.mark.parametrize(
    ("budget", "fault"),
    [
        ('{ total = "$2" }', f'1:12: budget.total: {DOLLARS}, found "$2"; write only the number'),
        ('{ per_hour = "2 USD/h" }', "write only the number"),
        ("{ total = $2 }", "write an amount of dollars without the $"),
        *((f"{{ total = {value} }}", DOLLARS) for value in ("nan", "inf", "0", "-1", "true")),
        ("{ totl = 2 }", 'did you mean "total"?'),
        ("{}", "1:1: budget: expected per_hour, total or both"),
        ("25", "such as budget = { per_hour"),
        ("{ per_hour = 1, margin = 60 }", "add total, or remove margin"),
        ("{ total = 1, margin = 0 }", "a duration above 0"),
    ],
)
def test_an_invalid_budget_gives_exactly_one_error(budget, fault):
    [found] = told(file(top=f"budget = {budget}"))

    assert fault in found


def test_a_budget_inside_a_group_or_provider_table_is_reported_as_misplaced():
    for text in file("budget.total = 5", top=""), file(top="", table="budget.total = 5"):
        [fault] = told(text)
        assert "move it to the top of the file" in fault
    [notice] = read(file(top="", table="budget.total = 5", kind="os:Cloud")).cautions
    assert "does not limit the run" in notice.text


def test_the_owner_setting_makes_the_run_id_independent_of_the_state_directory(
    monkeypatch, tmp_path
):
    def run_id(top, state):
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / state))
        (tmp_path / "a.toml").write_text(file(top=f'name = "train"\n{top}'))
        return load_shape(tmp_path / "a.toml").shape.run_id

    assert run_id('owner = "ada"', "one") == run_id('owner = "ada"', "two")
    assert len({run_id("", "one"), run_id("", "two"), run_id('owner = "bo"', "one")}) == 3
    [fault] = plan_shape_file_changes(read(file()), read(file(top='owner = "ada"'))).faults
    assert (fault.path, fault.expected) == ("owner", "no owner, as in the run")


def test_the_notice_about_an_unlimited_bill_appears_only_for_cloud_nodes_without_a_budget():
    [notice] = read(file(top="")).cautions

    assert isinstance(notice, Notice) and "nothing limits the bill" in notice.text
    for text in file(), file("count = 0", top=""), file(top="", kind="os:Cloud"):
        assert read(text).cautions == ()


@pytest.mark.parametrize("kind", ["sky", "os:Cloud"])
def test_a_groups_rental_settings_are_passed_to_its_provider_as_options(kind):
    keys = 'gpu = "RTX 4090:2"\nmax_price = 0.60\nspot = true'
    options = {"gpu": "RTX 4090:2", "max_price": "0.6", "spot": "true"}
    if kind not in kinds.BUILT_IN:  # A plug-in may make a provider that needs this.
        options["enable"] = "gpu"

    assert spec(keys, kind=kind).shape.options == options
    assert spec("spot = false", kind=kind) == spec(kind=kind)
    in_python = Group("w", provider=kind, gpu="RTX 4090:2", max_price=0.6, spot=True)
    assert in_python.shape.options == options


def test_a_group_can_unset_the_defaults_of_its_cloud_provider():
    table = "gpu = 2\nspot = true\nmax_price = 1"

    assert spec(table=table).shape.options == {"gpu": "2", "max_price": "1", "spot": "true"}
    assert spec('gpu = ""\nspot = false', table=table).shape.options == {"max_price": "1"}


def test_gpu_spot_and_price_settings_of_a_provider_plugin_are_passed_through_unparsed():
    options = 'shape.options = { spot = "false", gpu = "", max_price = "cheap" }'

    loaded = read(file(options, table='gpu = "big"', kind="os:Cloud")).loaded

    [group] = loaded.shape.groups
    assert group.shape.options == {"spot": "false", "gpu": "", "max_price": "cheap"}
    assert (group.boot.lifecycle, loaded.providers["p"].arguments) == (None, {"gpu": "big"})


@pytest.mark.parametrize(
    ("kind", "keys", "fault"),
    [
        *(("sky", f"gpu = {value}", "a model, a number or both") for value in ("0", "-1", '"A:"')),
        ("sky", 'max_price = "$1"', DOLLARS),
        ("sky", 'shape.options.max_price = "nan"', DOLLARS),
        ("sky", 'shape.options.spot = "yes"', '"true" or "false"'),
        ("sky", "gpus = 1", 'expected a key for kind sky, found "gpus" (did you mean "gpu"?)'),
        ("sky", "use_spot = true", 'did you mean "spot"?'),
        ("sky", "max_hourly_cost = 1", 'did you mean "max_price"?'),
        ("sky", 'accelerators = "A100:2"', 'such as gpu = "A100:2"'),
        ("sky", 'image = "small"', "expected capitals"),
        ("docker", 'image = "BIG"', "its name in small letters"),
        ("process", "gpus = 1", 'did you mean "gpu"?'),
        ("process", "max_price = 1", "sky: give the group such a provider"),
    ],
)
def test_group_settings_are_validated_by_the_rules_of_the_groups_provider(kind, keys, fault):
    [found] = told(file(keys, kind=kind))

    assert fault in found


def test_the_ports_setting_accepts_integers_as_well_as_strings():
    group = spec('image = "a"\nports = [8000, "81:80"]', kind="docker")

    assert group.shape.options["ports"] == "8000 81:80"


def test_cloud_nodes_restart_on_the_same_machine_by_default():
    assert spec().boot.lifecycle == Group("w", provider="sky").boot.lifecycle == Lifecycle()
    assert spec('restart_on = "same-machine"') == spec()
    assert spec('restart_on = "new-machine"').boot.lifecycle is None
    job = spec('restart_on = "new-machine"\nrestart = "never"\ncommand = "x"')
    assert job.boot.lifecycle.restart_on == "new-machine"


def test_changing_the_budget_and_max_price_settings_plans_no_node_restarts():
    old, new = file("max_price = 0.6"), file("max_price = 0.7", top="budget.per_hour = 2")

    plan = plan_shape_file_changes(read(old), read(new))

    assert (plan.counts.kept, plan.restarted) == (1, 0)
    assert (
        "max_price applies to machines that are rented from now on"
        in [*describe_node_changes(plan)][-1]
    )
    assert {(one.path, one.old, one.new, one.takes_effect) for one in plan.settings} == {
        ("budget.total", 5, None, "at_once"),
        ("budget.per_hour", None, 2, "at_once"),
    }


def test_the_json_schema_validates_the_budget_and_includes_each_provider_types_help_text():
    schema = json_schema()
    validator = jsonschema.Draft202012Validator(schema)
    group = {"provider": "sky", "gpu": 2, "max_price": 0.5, "spot": True, "ports": [80]}

    assert validator.is_valid({"budget": {"total": 2.5}, "groups": {"w": group}})
    assert not validator.is_valid({"budget": {"total": "$2"}, "groups": {}})
    about = schema["$defs"]["Group"]["properties"]["image"]["description"]
    assert "docker: The image" in about and "sky: A disk." in about


@pytest.mark.parametrize(("more", "warns"), [("", True), ('copy = "."', False)])
def test_validation_warns_when_a_command_uses_a_file_not_copied_to_its_node(more, warns):
    said = " ".join(map(str, read(file(f'command = "cat -n shape.toml"\n{more}')).cautions))

    assert ("shape.toml is on this machine, and nothing copies it" in said) == warns


@pytest.mark.parametrize(
    ("image", "meant"),
    [
        ("docker:python:3.12", "python:3.12"),
        ("docker:pytorch/pytorch", "pytorch/pytorch"),
        ("docker:24", None),
        ("docker:5000/own", None),
    ],
)
def test_a_container_image_name_in_another_tools_syntax_is_refused_with_the_correct_spelling(
    image, meant
):
    faults = read(file(f'command = "x"\nimage = "{image}"', kind="vast")).faults

    assert [f'write "{meant}"' in str(fault) for fault in faults] == [True] * bool(meant)


@pytest.mark.parametrize("gpu", ["", "L4:1", "1"])
def test_an_ec2_group_without_resource_requirements_needs_an_instance_type(gpu):
    group = 'command = "x"\n' + f'gpu = "{gpu}"' * bool(gpu)

    faults = read(file(group, table='region = "us-east-1"', kind="ec2")).faults

    assert ['instance_type = "m7i.large"' in str(one) for one in faults] == [True] * (not gpu)


def at_ec2(group, table='region = "eu-west-2"'):
    return read(file(f'command = "x"\n{group}', table=table, kind="ec2"))


@pytest.mark.parametrize(
    ("group", "fault"),
    [
        ('gpu = ["L4", "24GB:2"]', ""),
        ('cpus = 8\nlocation = ["DE", "gb"]', ""),
        ('memory = "32g"\nlocation = "europe"', ""),
        ('cpus = 8\nlocation = "DE"', "eu-west-2 lies in GB, which location (DE) excludes"),
        ('cpus = 8\nlocation = "Mars"', "ISO code"),
        ('cpus = 8\nshape.options.location = "DE"', ""),  # A released file may have that.
        ('memory = "lots"', "a size"),
        ("cpus = 8\nexclude_hosts = [7]", "for kind vast"),
    ],
)
def test_ec2_validates_gpu_cpus_memory_and_location_like_other_clouds(group, fault):
    assert [fault in str(one) for one in at_ec2(group).faults] == [True] * bool(fault)


def test_ec2_cpu_and_memory_requirements_get_a_warning_when_written_as_raw_provider_options():
    released = at_ec2('instance_type = "c5.large"\nshape.options = { cpus = "8", memory = "x" }')
    short = at_ec2('instance_type = "c5.large"\ncpus = 8')

    options = [one.loaded.shape.groups[0].shape.options for one in (released, short)]

    assert options[0] == {"instance_type": "c5.large", "cpus": "8", "memory": "x"}
    assert options[1] == {"instance_type": "c5.large", "cpus": "8", "enable": "cpus"}
    assert len(released.cautions) == 2
