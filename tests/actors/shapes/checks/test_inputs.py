"""`inputs`, `env_file` and `setup_time`: what they become, what is refused, and what a change does."""

from datetime import timedelta
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster_reconciler import ClusterShape, Group
from cluster_reconciler.actors.runtime.arguments import refuse_unable_providers
from cluster_reconciler.actors.shapes.checks import inputs
from cluster_reconciler.actors.shapes.comparison import node_lines, plan_report
from cluster_reconciler.actors.shapes.shape_file import load
from cluster_reconciler.actors.store.file import Stored, version_of
from cluster_reconciler.executors import named_inputs
from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.messages import BootSpec, Lifecycle, ShapeError
from tests.kits.waiting import DEADLINE_S, until

FILES = {"set/x": "", "other/x": "", "code/data/loader.py": "", "code/kept/.gitkeep": ""}
FILES |= {".env": "A=1", "bad.env": "A=1\nTOKEN hunter2", "base.pt": ""}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    for name, text in FILES.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def loading(keys):
    Path("shape.toml").write_text(f'[groups.w]\ncommand = "go"\n{keys}\n')
    return load("shape.toml")


def test_names_are_tidied_and_paths_become_absolute(tmp_path):
    found = loading('inputs = { "./a/b/" = "~/set", base.pt = "base.pt" }\nenv_file = "~/.env"')

    boot = found.loaded.shape.groups[0].boot
    assert found.cautions == ()
    assert boot.lifecycle.inputs == {"a/b": f"{tmp_path}/set", "base.pt": f"{tmp_path}/base.pt"}
    assert boot.env_file == (f"{tmp_path}/.env",)
    assert hash(boot.lifecycle) == hash(replace(boot.lifecycle))


@pytest.mark.parametrize(
    ("keys", "cause"),
    [
        ('inputs = ["set"]', 'such as inputs = { data = "~/sets/cifar" }'),
        ('inputs.data = "gone"', 'that exists, found "gone"'),
        ('inputs.data = ""', "that exists"),
        ('inputs.data = "a\\u0000"', "NUL"),
        ('inputs.data = "s3://bucket/set"', "download it in setup"),
        ('inputs."../up" = "set"', "leads out"),
        ('inputs."/data" = "set"', "leads out"),
        ('inputs."." = "set"', "working folder itself"),
        ('inputs = { a = "set", "a/b" = "other" }', "overlaps with the input 'a'"),
        ('inputs = { a = "set", "./a" = "other" }', "overlaps with the input 'a'"),
        ('inputs.data = "set"\ncopy = "code"', '"data/loader.py" in the folder of copy'),
        ('inputs."data/loader.py/x" = "set"\ncopy = "code"', "in the folder of copy"),
        ('inputs.other = "set"\nworkdir = "."', "a name that is free, found the folder"),
        ('inputs.data = "set"\noutputs = "."', "would also fetch"),
        ('inputs.data = "set"\noutputs = "**/*.pt"', "would also fetch"),
        ('inputs.data = "set"\noutputs = "data/cache"', "would also fetch"),
        ('inputs."base.pt" = "base.pt"\noutputs = "*.pt"', "would also fetch"),
        ('env_file = "gone"', "No such file"),
        ('env_file = [".env", "bad.env"]', "bad.env, line 2: expected NAME=VALUE"),
        ('setup_time = "2h"', "this group has no setup"),
        ('setup = "go"\nsetup_time = 0', "above 0"),
    ],
)
def test_what_cannot_work_is_refused(keys, cause):
    [fault] = loading(keys).faults

    assert cause in str(fault)
    assert "hunter2" not in repr(fault)


@pytest.mark.parametrize(
    "keys",
    [
        'inputs = { "data/cifar" = "set", kept = "other" }\ncopy = "code"',
        'inputs.set = "set"\ncopy = "."\noutputs = ["*.json", "runs/**/*.pt"]',
        'inputs.set = "set"\nworkdir = "."',
        'inputs."base.pt" = "base.pt"\noutputs = "**/*.json"',
    ],
)
def test_what_does_not_collide_is_accepted(keys):
    assert loading(keys).faults == ()


def test_a_collision_is_refused_even_if_there_is_no_time_to_search(monkeypatch):
    monkeypatch.setattr(inputs, "SEARCH_S", 0)

    [fault] = loading('inputs.data = "set"\ncopy = "code"').faults

    assert "in the folder of copy" in str(fault)


def test_a_source_may_still_be_missing_if_an_earlier_job_can_make_it():
    found = loading('inputs.d = "made"\nafter = "p"\n[groups.p]\ncommand = "go"\nrestart = "never"')

    assert found.faults == ()
    assert "when the jobs of after are done" in found.cautions[0].text


def test_links_that_will_break_on_a_host_are_named():
    Path("set/weights").symlink_to("../base.pt")

    [notice] = loading(
        'inputs.d = "set"\nprovider = "ssh"\n[providers.ssh]\nhosts = ["a"]'
    ).cautions

    assert 'without their targets: "weights"' in notice.text


def test_groups_share_one_search_of_a_huge_input_which_then_ends(monkeypatch):
    searches = []

    def endless(source, stop):
        searches.append(stop)
        return ["late"] * stop.wait(DEADLINE_S)

    monkeypatch.setattr(named_inputs, "links_outside", endless)
    monkeypatch.setattr(inputs, "SEARCH_S", 0.01)
    keys = 'inputs.d = "set"\nprovider = "ssh"'

    loading(f'{keys}\n[groups.v]\ncommand = "go"\n{keys}\n[providers.ssh]\nhosts = ["a"]')

    until(lambda: searches)
    assert [stop.is_set() for stop in searches] == [True]


@pytest.mark.parametrize(
    ("old", "new", "effect", "reason"),
    [
        ('inputs.d = "set"', 'inputs.d = "other"', "replaced", "inputs.d: "),
        ("", 'env_file = ".env"', "restarted on the same machine", "env_file[0]: nothing -> "),
        ("", 'setup_time = "3h"', "kept, changed in place", 'setup_time: nothing -> "3h"'),
    ],
)
def test_the_plan_says_what_a_change_does(old, new, effect, reason):
    report = plan_report(*(loading(f'setup = "go"\n{keys}') for keys in (old, new)))

    first, second = node_lines(report)
    assert first.endswith(f"w-0: {effect}")
    assert second.strip().startswith(reason)


@pytest.mark.parametrize(
    ("keys", "version"),
    [({}, 2), ({"inputs": {"d": "set"}}, 5), ({"env_file": ".env"}, 5), ({"setup_time": 9}, 5)],
)
def test_only_a_run_that_uses_them_is_stored_in_a_newer_format(keys, version):
    shape = ClusterShape(groups=[Group("w", command="go", setup="go", **keys)])

    assert version_of(Stored(shape)) == version


def test_a_provider_that_would_ignore_inputs_is_refused():
    provider = MemoryProvider()
    provider.boot_options = ()
    group = Group("w", command="go", provider=provider.kind, inputs={"d": "set"})

    with pytest.raises(ShapeError, match="does not implement inputs"):
        refuse_unable_providers(ClusterShape(groups=[group]), [provider])


@pytest.mark.parametrize(
    "boot",
    [
        BootSpec(lifecycle=Lifecycle(inputs={"../d": "/set"})),
        BootSpec(lifecycle=Lifecycle(inputs={"d": "set"})),
        BootSpec(lifecycle=Lifecycle(setup_time=timedelta(0))),
        BootSpec(env_file=(".env",)),
    ],
)
def test_a_spec_from_a_program_is_checked_too(boot):
    with pytest.raises(ShapeError, match=r"input|setup_time|env_file"):
        ClusterShape(groups=[replace(Group("w", command="go"), boot=boot)]).expand()
