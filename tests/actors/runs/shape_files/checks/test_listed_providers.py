"""A job's list of providers: what it becomes in files and in Python, and what is refused."""

import json
import tomllib
from contextlib import closing
from datetime import timedelta
from pathlib import Path

import jsonschema
import pytest
import yaml
from msgspec.structs import replace

from cluster_reconciler import Budget, ClusterExecutor, ClusterShape, Group, ShapeFileError
from cluster_reconciler.actors.runs.manager.python_shape import shape_file_text, to_shape_file_data
from cluster_reconciler.actors.runs.shape_files.schema.json_schema import json_schema
from cluster_reconciler.actors.runs.shape_files.shape_file import load, load_shape
from cluster_reconciler.actors.runtime.arguments import check_provider_features
from cluster_reconciler.executors.kinds.plug_in_proxy import wrap_plug_in
from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.executors.providers.process import ProcessProvider
from cluster_reconciler.executors.providers.slurm import SlurmProvider
from cluster_reconciler.messages import ShapeError
from tests.kits.trace.trace_kit import run_verb

TABLES = """
[providers]
process = { gpu = 1 }
lab = { kind = "ssh", hosts = ["a", "b"], setup = "prepare", env = { DATA = "/data" } }
spot = { kind = "vast", image = "torch:1", gpu = "RTX4090", spot = true }
demand = { kind = "ec2", region = "us-east-1", instance_type = "g5.xlarge" }
"""
FOUR = """[
  "process",
  "lab",
  { name = "spot", wait = "20m", parallel = 8 },
  { name = "demand", wait = "40m", parallel = 4 },
]"""
TWO = '["process", "lab"]'
WITH_SLURM = '["process", { name = "slurm", parallel = 2 }]'
SWEEP = "matrix = { lr = [1e-3, 3e-4, 1e-4], seed = [1, 2, 3, 4] }"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def text_of(provider=FOUR, keys="", *, job=SWEEP, top="budget = { total = 30 }", tables=""):
    """Return a file that has `keys` on line 5, and `provider` from line 6 on."""
    group = f'[groups.t]\ncommand = "go $lr $seed"\n{job}\n{keys}\nprovider = {provider}'
    return f"{top}\n{group}\n{TABLES}{tables}\n"


def loading(text, file="shape.toml", **options):
    Path(file).write_text(text)
    return load(file, **options)


def job(*providers, **keys):
    return Group("t", command="go", restart="on-failure", provider=providers, **keys)


def through_up(shape, providers):
    content = shape_file_text(to_shape_file_data(shape, "mine", providers, None), "", Path.cwd())
    Path("mine.json").write_text(content)
    return load_shape("mine.json")


def test_each_entry_has_the_settings_that_the_job_would_have_on_that_provider_alone():
    found = loading(text_of(keys='copy = "."'))

    assert found.faults == ()
    [group] = found.loaded.shape.groups
    limits = [(e.provider, e.parallel, e.wait / timedelta(minutes=1)) for e in group.providers]
    assert limits == [("process", None, 0), ("lab", None, 0), ("spot", 8, 20), ("demand", 4, 40)]
    for entry in group.providers:
        [alone] = loading(text_of(f'"{entry.provider}"', 'copy = "."')).loaded.shape.groups
        assert (entry.shape, entry.boot) == (alone.shape, alone.boot)


def test_yaml_json_and_the_schema_take_a_list_too():
    tree = tomllib.loads(text_of(job="restart = 'never'"))

    as_yaml = loading(yaml.safe_dump(tree), "shape.yaml").loaded
    as_json = loading(json.dumps(tree), "shape.json").loaded

    assert as_yaml.shape == as_json.shape == loading(text_of(job="restart = 'never'")).loaded.shape
    validator = jsonschema.Draft202012Validator(json_schema())
    validator.validate(tree)
    tree["groups"]["t"]["provider"][2]["wiat"] = 1
    assert not validator.is_valid(tree)


@pytest.mark.parametrize("provider", ['["lab"]', '[{ name = "lab" }]'])
def test_a_list_of_one_bare_name_is_that_name(provider):
    found = loading(text_of(provider, job=""), provider="process")

    assert found.loaded.shape == loading(text_of('"lab"', job="")).loaded.shape


def test_the_option_provider_leaves_a_list_alone():
    found = loading(text_of(TWO), provider="spot")

    assert found.loaded.shape.groups[0].provider_names == ("process", "lab")
    assert "this option has no effect" in found.cautions[0].text
    assert found.loaded.unlisted["t"]["spot"].shape.image == "torch:1"


@pytest.mark.parametrize(
    "text",
    [
        text_of(TWO, "parallel = 6"),  # The lab alone has no room for that.
        text_of(TWO, 'replace_after = "5m"'),
        text_of('["process", { name = "lab", hosts = ["b"] }]'),
        text_of('["lab", { name = "process", gpu = "" }]', "parallel = 1"),
        text_of(WITH_SLURM, top='controller = "login"'),
        text_of(WITH_SLURM, top='unattended = "12h"'),
        text_of(TWO, top='unattended = "finish"'),
        text_of(WITH_SLURM, top='unattended = "finish"'),
    ],
    ids=range(8),
)
def test_an_ordinary_list_loads_without_a_word(text):
    found = loading(text)

    assert (found.faults, found.cautions) == ((), ())


ON_X = '["process", { name = "x", parallel = 1 }]'
REFUSED = {
    "1 to 32 providers, found 0": (6, text_of("[]")),
    "1 to 32 providers, found 99": (6, text_of(str(["lab"] * 99))),
    "a name, or a table": (7, text_of('["lab",\n3]')),
    "an empty name": (6, text_of('[""]')),
    "put it in brackets": (6, text_of('{ name = "lab" }')),
    'found "labb" (did you mean "lab"?)': (7, text_of('["process",\n"labb"]')),
    'found "lab" again': (7, text_of('["lab",\n{ name = "lab" }]')),
    "name: expected this key": (7, text_of('["lab",\n{ parallel = 1 }]')),
    'did you mean "parallel"': (9, text_of(FOUR.replace("parallel = 8", "paralel = 8"))),
    'did you mean "image"': (9, text_of(FOUR.replace("= 8", '= 8, imge = "a"'))),
    'did you mean "provider"': (6, text_of().replace("provider =", "providers =")),
    "to delay a provider": (5, text_of(FOUR, "wait = 5")),
    "keeps no idle machines": (5, text_of(FOUR, "idle_timeout = 5")),
    "write wait": (9, text_of(FOUR.replace('wait = "20m"', 'after = "20m"'))),
    "an integer from 1": (9, text_of(FOUR.replace("= 8", "= 0"))),
    "from 0 to 7 days": (10, text_of(FOUR.replace("40m", "400h"))),
    "lab comes first": (6, text_of('[{ name = "lab", wait = 1 }, "process"]')),
    "`stay` does not apply to a job": (6, text_of('["lab", { name = "process", stay = "1h" }]')),
    "a gang cannot": (5, text_of(FOUR, "together = true", job='restart = "never"')),
    "lab needs a limit on the machines": (8, text_of(FOUR, "reuse = true")),
    "an open matrix": (5, text_of(FOUR, "open_matrix = true", job='restart = "never"')),
    "write copy in its place": (5, text_of(FOUR, 'workdir = "."')),
    "cannot have a workdir": (6, text_of(ON_X, tables='x = { kind = "process", workdir = "." }')),
    "copy differs": (6, text_of(ON_X, tables='x = { kind = "process", copy = "." }')),
    "stays up": (13, text_of(WITH_SLURM, tables='slurm = { reconciler = "job" }')),
    "slurm is a scheduler": (7, text_of('["lab",\n"slurm"]')),
    "spot could rent": (7, text_of('["lab",\n"spot"]')),
    "process is never full": (6, text_of(TWO, 'gpu = ""')),
    "total = 30": (6, text_of('["lab", { name = "spot", parallel = 1 }]', top="")),
    "(on process, lab); move it to where it applies: [providers.spot]": (
        5,
        text_of(FOUR, "max_price = 1"),
    ),
    'the entry { name = "lab", hosts': (5, text_of(FOUR, 'hosts = ["a"]')),
    'found "c" (on lab)': (7, text_of('["process",\n{ name = "lab", hosts = ["c"] }]')),
    "capacity for 2 (on lab)": (7, text_of('["process",\n{ name = "lab", parallel = 3 }]')),
    "an image, found none (on docker)": (2, text_of('["lab", "docker"]')),
    'found "nowhere"': (5, text_of(FOUR, 'inputs = { data = "nowhere" }')),
    "x.requirements": (13, text_of(ON_X, tables='x = { kind = "process", requirements = "r" }')),
}


@pytest.mark.slow
@pytest.mark.parametrize("words", REFUSED)
def test_a_mistake_is_reported_once_at_its_line(words):
    line, text = REFUSED[words]

    [fault] = loading(text).faults

    assert words in str(fault)
    assert fault.line == line


def test_nobody_is_told_to_move_a_workdir_into_an_entry():
    faults = loading(text_of('["process", "missing"]', 'workdir = "."')).faults

    assert "write copy instead" in str(faults[0])


def test_the_requirements_of_a_later_provider_are_digested_and_watched(tmp_path):
    Path("requirements.txt").write_text("numpy==2.0\n")
    table = 'x = { kind = "process", requirements = "requirements.txt" }'

    found = loading(text_of(ON_X, tables=table))

    assert found.loaded.shape.groups[0].on("x").boot.lifecycle.requirements_digest
    assert str(tmp_path / "requirements.txt") in found.files


def test_a_start_warns_about_a_later_provider_by_name():
    found = loading(text_of(), starts=True)

    [notice] = [caution.text for caution in found.cautions if "preempted" in caution.text]
    assert notice.startswith("on spot: ")


def test_a_group_from_python_arrives_whole_in_the_file_that_up_writes():
    slurm = {"name": "slurm", "parallel": 2, "wait": timedelta(minutes=1), "partition": "p"}
    group = job("process", slurm, {"name": "docker", "image": "python"}, gpu=1, parallel=3)
    shape = ClusterShape(7, groups=[group])

    loaded = through_up(shape, None)

    assert loaded.shape == shape.canonical()
    assert not loaded.finishes_jobs


def test_up_takes_the_tables_of_all_listed_providers_from_the_project():
    Path("cluster.toml").write_text(TABLES)

    loaded = through_up(job("process", "lab"), None)

    [group] = loaded.shape.groups
    assert group.on("process").shape.options["gpu"] == "1"
    assert group.on("lab").boot.lifecycle.setup == "prepare"
    assert loaded.resolve_jobs().finishes


def notices_of(found):
    return [caution.text for caution in found.cautions if "reuse" in caution.text]


@pytest.mark.parametrize("is_in_python", [False, True])
def test_with_reuse_each_entry_has_a_pool_unless_its_kind_ignores_that(is_in_python):
    keys = 'reuse = true\nparallel = 6\nidle_timeout = "5m"'
    found = loading(text_of(keys=keys, job='count = 12\nrestart = "never"'))
    shape = found.loaded.shape
    if is_in_python:
        shape = through_up(shape, tomllib.loads(TABLES)["providers"]).shape

    [group] = shape.groups
    counts = {pool.group_id: pool.count for pool in group.pools}
    assert counts == {"t.pool@lab": 6, "t.pool@spot": 6, "t.pool@demand": 4}
    assert {pool.idle_timeout for pool in group.pools} == {timedelta(minutes=5)}
    assert notices_of(found) == []


def test_a_group_in_python_has_a_pool_at_each_entry():
    group = job("process", {"name": "b", "parallel": 2}, count=5, reuse=True, idle_timeout=60)

    assert [(pool.group_id, pool.count) for pool in group.pools] == [("t.pool@b", 2)]


@pytest.mark.parametrize(
    ("keys", "count"),
    [('setup = "make"', 2), ("", 0), ('setup = "make $lr"', 0)],
    ids=["setup", "no setup", "a setup for each task"],
)
def test_a_paid_entry_gets_a_notice_if_reuse_would_save_setups(keys, count):
    found = loading(text_of(keys=keys))

    assert len(notices_of(found)) == count
    assert run_verb("validate", "--strict", "shape.toml").code == 0


def test_reuse_gets_a_notice_if_every_listed_kind_ignores_it():
    found = loading(text_of(ON_X, "reuse = true", tables='x = { kind = "process" }'))

    assert "reuse has no effect" in notices_of(found)[0]


def test_group_and_the_executor_refuse_what_cannot_have_a_list():
    with pytest.raises(ShapeFileError, match="a gang cannot"):
        job("a", "b", together=True)
    with pytest.raises(TypeError, match="require a single provider"):
        ClusterExecutor(provider=["a", "b"])


def with_second_entry(lifecycle=None, **changes):
    group = job("a", "b")
    first, second = group.providers
    boot = replace(second.boot, lifecycle=replace(second.boot.lifecycle, **lifecycle or {}))
    return replace(group, providers=[first, replace(second, boot=boot, **changes)])


def test_a_hand_built_entry_takes_its_wait_in_seconds():
    shape = ClusterShape(groups=[with_second_entry(wait=90)]).canonical()

    assert shape.groups[0].providers[1].wait == timedelta(seconds=90)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"wait": -1}, "the wait of b"),
        ({"parallel": 0}, "the parallel of b"),
        ({"provider": "a"}, "listed twice"),
        ({"provider": ""}, "must not be empty"),
        ({"lifecycle": {"retries": 9}}, "retries differs"),
        ({"lifecycle": {"inputs": {"a": "/a"}}}, "inputs differs"),
        ({"lifecycle": {"outputs": ("a",), "outputs_to": "/a"}}, "outputs differs"),
        ({"lifecycle": {"setup_time": 0}}, "on provider 'b': setup_time"),
    ],
)
def test_each_hand_built_entry_is_checked(changes, words):
    with pytest.raises(ShapeError, match=words):
        ClusterShape(groups=[with_second_entry(**changes)]).canonical()


def test_a_group_must_agree_with_its_first_entry():
    group = replace(job("a", "b"), provider="b")

    with pytest.raises(ShapeError, match="first entry"):
        ClusterShape(groups=[group]).canonical()
    with pytest.raises(ShapeError, match="first entry"):
        through_up(group, None)


class Priced(MemoryProvider):
    machine_prices = "known"


@pytest.mark.parametrize(
    ("make", "parallel", "words"),
    [
        (ProcessProvider, None, "never full"),
        (SlurmProvider, None, "is a scheduler"),
        (Priced, None, "could rent"),
        (Priced, 1, "total = 30"),
    ],
)
def test_a_plug_in_is_judged_by_its_capabilities(make, parallel, words):
    group = job({"name": "a", "parallel": parallel}, "b")
    shape = ClusterShape(groups=[group], budget=Budget(per_hour=1))

    with closing(make()) as provider, pytest.raises(ShapeError, match=words):
        check_provider_features(shape, [wrap_plug_in(provider, "a", ())])


def test_failover_arrives_from_a_file_from_python_and_in_the_file_that_up_writes():
    [written] = loading(
        text_of('["process", { name = "lab", failover = true }]')
    ).loaded.shape.groups
    group = job({"name": "process", "parallel": 1}, {"name": "lab", "failover": True})

    [started] = through_up(group, {"lab": {"kind": "ssh", "hosts": ["a"]}}).shape.groups

    for found in written, group, started:
        assert [entry.failover for entry in found.providers] == [False, True]
    assert Path("mine.json").read_text().count("failover") == 1


WITH_KEY = '["process",\n{ name = "lab", failover = true }]'
USELESS_KEYS = {
    "no other provider": (6, text_of('[{ name = "lab", failover = true }]')),
    "with retries = 0": (7, text_of(WITH_KEY, "retries = 0")),
    'with restart = "never"': (7, text_of(WITH_KEY, 'restart = "never"')),
}


@pytest.mark.parametrize("words", USELESS_KEYS)
def test_a_failover_that_does_nothing_gets_one_warning(words):
    line, text = USELESS_KEYS[words]

    [caution] = loading(text).cautions

    assert (words in caution.text, caution.line) == (True, line)
    assert loading(text_of(WITH_KEY)).cautions == ()
