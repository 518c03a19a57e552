"""`inputs`, `env_file` and `setup_time`: what they become, what is refused, and what a change does."""

from datetime import timedelta
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster_reconciler import ClusterShape, Group
from cluster_reconciler.actors.runs.shape_files.checks import input_links
from cluster_reconciler.actors.runs.shape_files.comparison import (
    describe_node_changes,
    plan_shape_file_changes,
)
from cluster_reconciler.actors.runs.shape_files.faults import LoggedNotice
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from cluster_reconciler.actors.runtime.arguments import check_provider_features
from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.executors.sources import named_inputs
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


def test_input_names_are_normalised_and_source_paths_made_absolute(tmp_path):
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
        (
            'inputs.other = "set"\nworkdir = "."',
            "an input name that is not already in use, found the folder",
        ),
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
def test_invalid_settings_for_input_files_are_refused_with_the_cause(keys, cause):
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
def test_input_paths_separate_from_the_copied_code_and_the_output_paths_pass_validation(keys):
    assert loading(keys).faults == ()


def test_an_input_named_like_a_project_file_is_refused_even_in_a_slow_to_scan_project(
    monkeypatch,
):
    monkeypatch.setattr(input_links, "HAZARD_SEARCH_S", 0)

    [fault] = loading('inputs.data = "set"\ncopy = "code"').faults

    assert "in the folder of copy" in str(fault)


def test_an_input_path_may_be_missing_if_an_earlier_job_can_create_it():
    found = loading('inputs.d = "made"\nafter = "p"\n[groups.p]\ncommand = "go"\nrestart = "never"')

    assert found.faults == ()
    assert "by the time the jobs in `after` are done" in found.cautions[0].text


def test_validation_notes_that_symlinks_leaving_an_input_folder_break_on_remote_hosts():
    Path("set/weights").symlink_to(Path("base.pt").absolute())

    [notice] = loading(
        'inputs.d = "set"\nprovider = "ssh"\n[providers.ssh]\nhosts = ["a"]'
    ).cautions

    assert 'without their targets: "weights" (an absolute link)' in notice.text


ON_A_HOST = 'provider = "ssh"\n[providers.ssh]\nhosts = ["a"]'


def test_one_notice_counts_each_target_that_links_add_to_the_upload_once(tmp_path):
    for name, size in ("a", 2000), ("b", 1000):
        Path(f"other/{name}").write_bytes(bytes(size))
    for name, target in ("1", "a"), ("2", "a"), ("3", "b"):
        Path(f"set/{name}").symlink_to(f"../other/{target}")

    [notice] = loading(f'inputs.d = "set"\n{ON_A_HOST}').cautions

    assert isinstance(notice, LoggedNotice)
    assert notice.text.endswith(f"uploaded too: 2 files, 3.0 kB, from {tmp_path}/other")


def test_the_notice_about_links_says_how_setup_can_read_a_target_that_it_makes():
    Path("set/vocab").symlink_to("../other/x")

    [notice] = loading(f'inputs.d = "set"\nsetup = "make"\n{ON_A_HOST}').cautions

    assert "`setup` itself still reads the uploaded file" in notice.text
    assert notice.text.endswith("begins with `ln -sf ../other/x d/vocab &&`")


def test_the_notice_does_not_mention_setup_for_a_link_that_leaves_the_working_folder(tmp_path):
    Path("set/blob").symlink_to(f"../../{tmp_path.name}/other/x")

    [notice] = loading(f'inputs.d = "set"\nsetup = "make"\n{ON_A_HOST}').cautions

    assert notice.text.endswith(f"from {tmp_path}/other")


@pytest.mark.parametrize(
    "keys",
    [
        'inputs.d = "set"',
        f'inputs = {{ d = "set", other = "other" }}\n{ON_A_HOST}',
        f'inputs.set = "set"\ncopy = "."\n{ON_A_HOST}',
    ],
)
def test_a_link_that_works_on_the_node_causes_no_notice_about_the_input(keys):
    Path("set/weights").symlink_to("../other/x")

    assert not [each for each in loading(keys).cautions if "inputs" in each.path]


def test_a_link_to_the_env_file_of_another_group_is_reported_and_not_counted():
    Path("keys.txt").write_text("A=1")
    Path("set/keys").symlink_to("../keys.txt")
    other = '[groups.v]\ncommand = "go"\nenv_file = "keys.txt"'

    [notice] = loading(f'inputs.d = "set"\n{ON_A_HOST}\n{other}').cautions

    assert '"keys" (its target holds secrets); remove' in notice.text


def test_the_notice_counts_a_target_that_the_copy_lacks_because_it_is_in_the_outputs_folder():
    Path("outputs").mkdir()
    Path("outputs/best.pt").write_text("1")
    Path("set/weights").symlink_to("../outputs/best.pt")

    cautions = loading(f'inputs.set = "set"\ncopy = "."\noutputs = ["m"]\n{ON_A_HOST}').cautions

    [notice] = [each for each in cautions if "inputs" in each.path]

    assert "uploaded too: 1 file" in notice.text


def test_an_input_folder_used_by_two_groups_is_scanned_for_symlinks_only_once_and_with_a_timeout(
    monkeypatch,
):
    searches = []

    def endless(source, stop):
        searches.append(stop)
        return [("late", source)] * stop.wait(DEADLINE_S)

    monkeypatch.setattr(named_inputs, "links_in", endless)
    monkeypatch.setattr(input_links, "HAZARD_SEARCH_S", 0.01)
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
def test_plan_command_says_what_happens_to_a_node_and_why_when_its_inputs_or_setup_settings_change(
    old, new, effect, reason
):
    report = plan_shape_file_changes(*(loading(f'setup = "go"\n{keys}') for keys in (old, new)))

    first, second = describe_node_changes(report)
    assert first.endswith(f"w-0: {effect}")
    assert second.strip().startswith(reason)


def test_a_group_with_input_files_is_rejected_if_its_provider_does_not_support_them():
    provider = MemoryProvider()
    provider.boot_options = ()
    group = Group("w", command="go", provider=provider.kind, inputs={"d": "set"})

    with pytest.raises(ShapeError, match="does not implement inputs"):
        check_provider_features(ClusterShape(groups=[group]), [provider])


@pytest.mark.parametrize(
    "boot",
    [
        BootSpec(lifecycle=Lifecycle(inputs={"../d": "/set"})),
        BootSpec(lifecycle=Lifecycle(inputs={"d": "set"})),
        BootSpec(lifecycle=Lifecycle(setup_time=timedelta(0))),
        BootSpec(env_file=(".env",)),
    ],
)
def test_a_cluster_definition_is_rejected_for_invalid_inputs_or_an_invalid_setup_timeout_or_env_file(
    boot,
):
    with pytest.raises(ShapeError, match=r"input|setup_time|env_file"):
        ClusterShape(groups=[replace(Group("w", command="go"), boot=boot)]).expand()
