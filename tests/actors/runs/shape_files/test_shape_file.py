"""What a valid shape file means: the same in every format, and nothing that it does not say."""

from datetime import timedelta
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.runs.shape_files.schema.keys import SwarmSettings
from cluster_reconciler.actors.runs.shape_files.shape_file import (
    load,
    shape_with_next_generation,
)
from cluster_reconciler.decider import RetryPolicy
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.redaction.secret_words import with_secrets_masked
from cluster_reconciler.executors.support.durations import format_duration, parse_duration
from cluster_reconciler.messages import (
    BootSpec,
    ClusterShape,
    DesiredNodeShape,
    ProviderLimits,
    ProviderMount,
    RunNodeGroupSpec,
    SwarmJoinTemplate,
)
from tests.kits.cli.shape_file_kit import YAML as ONE_NODE
from tests.kits.cli.shape_file_kit import read, told

TOML = """\
run_id = 7
generation = 3

[[groups]]
group_id = "worker"
role = "worker"
count = 4
provider = "big"
[groups.shape]
disk_gb = 10
min_reliability = 1
provider_labels = { zone = "a" }
[groups.boot]
verify_commands = ["test -w ."]
start_swactor_command = "serve"
env = { GREETING = "hello", API_KEY = "env:MY_API_KEY" }
[[groups.boot.mounts]]
host_path = "/data"
container_path = "/mnt"
[groups.swarm_join]
join_token_ref = "env:TOKEN"

[retry]
initial_delay = "500ms"
max_delay = 90
jitter = 0
join_timeout = "1h30m"
seed = 11
[limits.big]
in_flight = 8
[swarm]
listen = "[::1]:7000"
heartbeat = "2s"
grace = 7.5
[providers.big]
kind = "process"
state_dir = "state"
"""

YAML = """\
run_id: 7
generation: 3
groups:
- {group_id: worker, role: worker, count: 4, provider: big,
   shape: {disk_gb: 10, min_reliability: 1.0, provider_labels: {zone: a}, require_verified: false},
   boot: {verify_commands: [test -w .], start_swactor_command: serve, args: [],
          env: {GREETING: hello, API_KEY: "env:MY_API_KEY"},
          mounts: [{host_path: /data, container_path: /mnt, readonly: false}]},
   swarm_join: {join_token_ref: "env:TOKEN"}}
retry: {initial_delay: 500ms, max_delay: 90s, jitter: 0.0, join_timeout: 90m, seed: 11}
limits: {big: {in_flight: 8}}
swarm: {listen: "[::1]:7000", heartbeat: 2, grace: 7500ms}
providers: {big: {kind: process, state_dir: state}}
"""


def loaded(text, suffix="yaml"):
    loading = read(text, suffix)
    assert [str(fault) for fault in loading.faults] == []
    return loading.loaded


def test_equivalent_toml_yaml_and_json_shape_files_load_to_the_same_settings():
    as_json = msgspec.json.encode(msgspec.yaml.decode(YAML)).decode()
    group = RunNodeGroupSpec(
        run_id=7,
        group_id="worker",
        role="worker",
        count=4,
        provider="big",
        shape=DesiredNodeShape(disk_gb=10, min_reliability=1.0, provider_labels={"zone": "a"}),
        boot=BootSpec(
            verify_commands=("test -w .",),
            start_swactor_command="serve",
            env={"GREETING": "hello", "API_KEY": "env:MY_API_KEY"},
            mounts=(ProviderMount("/data", "/mnt"),),
        ),
        swarm_join=SwarmJoinTemplate(join_token_ref="env:TOKEN"),
        rolls_by_default=True,
    )
    retry = RetryPolicy(
        initial_delay=timedelta(milliseconds=500),
        max_delay=timedelta(seconds=90),
        jitter=0.0,
        join_timeout=timedelta(minutes=90),
        seed=11,
    )
    # a file in JSON may begin with a byte order mark
    for suffix, text in (("toml", TOML), ("YML", YAML), ("json", f"\ufeff{as_json}")):
        found = loaded(text, suffix)
        group = replace(group, boot=replace(group.boot, verify_time=timedelta(minutes=30)))
        assert found.shape == ClusterShape(7, 3, (group,), {"big": ProviderLimits(8)})
        assert found.retry == retry
        seconds = [timedelta(seconds=number) for number in (2, 7.5)]
        assert found.swarm == SwarmSettings("[::1]:7000", *seconds, None)
        folder = str(Path(found.file).with_name("state"))
        assert found.providers == {"big": ProviderEntry("process", {"state_dir": folder})}
        assert (found.run_id, found.generation, found.run_id_line) == (7, 3, 1)


def test_omitted_shape_file_settings_get_their_defaults():
    found = loaded("run_id: 1\ngroups: []\n")
    assert found.shape == ClusterShape(1, 1, ())
    assert (found.retry, found.providers) == (RetryPolicy(), {})
    seconds = [timedelta(seconds=number) for number in (1, 5)]
    assert found.swarm == SwarmSettings("127.0.0.1:0", *seconds, None)


@pytest.mark.parametrize("end", ["\r\n", "\r"])
def test_shape_files_may_use_crlf_or_cr_line_endings(end):
    text = ONE_NODE.replace("count: 1", "count: x")
    assert [fault.line for fault in read(text.replace("\n", end), "yaml").faults] == [3]
    assert loaded(TOML.replace("\n", end), "toml").shape == loaded(TOML, "toml").shape


@pytest.mark.parametrize("word", ["on", "off", "yes", "no", "y", "12:30", "012", "2024-01-01"])
def test_yaml_1_1_booleans_times_and_octals_are_read_as_strings(word):
    found = loaded(ONE_NODE.replace("role: r", f"role: {word}"))
    assert [group.role for group in found.shape.groups] == [word]


def test_yaml_aliases_give_a_value_to_many_groups():
    group = "- {group_id: %s, role: r, count: 1, provider: process, boot: %s}\n"
    text = f"run_id: 1\ngroups:\n{group % ('a', '&boot {args: [x]}')}{group % ('b', '*boot')}"
    assert [each.boot.args for each in loaded(text).shape.groups] == [("x",), ("x",)]


@pytest.mark.parametrize(
    ("written", "seconds"),
    [
        ("500ms", 0.5),
        ("10s", 10),
        ("2m", 120),
        ("1h", 3600),
        ("1h30m", 5400),
        ("1d12h", 129600),
        (3, 3),
        (0.25, 0.25),
    ],
)
def test_parse_duration_accepts_units_and_plain_seconds(written, seconds):
    assert parse_duration(written) == timedelta(seconds=seconds)


@pytest.mark.parametrize("written", ["", "5", "-1s", "1 day", "s", "1s!", -1, True, None, 10**400])
def test_parse_duration_refuses_invalid_values(written):
    with pytest.raises(ValueError, match=r"\w"):
        parse_duration(written)


@pytest.mark.parametrize("written", ["500ms", "1.5s", "2m", "1m30s", "1h", "26h1m1s"])
def test_durations_round_trip_through_parse_and_format(written):
    assert format_duration(parse_duration(written)) == written


@pytest.mark.parametrize(
    ("text", "generation"),
    [
        (ONE_NODE, 5),
        (ONE_NODE.replace("count: 1", "count: 2"), 6),
        (f"{ONE_NODE.replace('count: 1', 'count: 2')}generation: 2\n", 2),
    ],
    ids=["same_content", "other_content", "given_by_the_file"],
)
def test_editing_a_shape_file_increments_its_generation_number_unless_the_file_sets_that_number(
    text, generation
):
    old = msgspec.structs.replace(loaded(ONE_NODE).shape, generation=5)
    new = loaded(text)
    assert shape_with_next_generation(old, new) == msgspec.structs.replace(
        new.shape, generation=generation
    )


# -- cautions -------------------------------------------------------------------------------------

SOUND = """\
run_id = 7
[[groups]]
group_id = "worker"
role = "worker"
count = 4
provider = "big"
[groups.boot]
start_swactor_command = "serve"
env = { GREETING = "hello", API_KEY = "env:MY_API_KEY" }
[groups.swarm_join]
join_token_ref = "env:TOKEN"
[swarm]
listen = "[::1]:7000"
[providers.big]
kind = "process"
"""
WISHES = """\
[groups.shape]
gpu_name = "H100"
disk_gb = 0
options = { join_after = "0.5", cwd = "/", join_afer = "1s" }
[[groups.boot.mounts]]
host_path = "/data"
container_path = "/mnt"
[groups.swarm_join]"""
AS_TEXT = 'if it is meant as text, put "literal:" before it'
UNREAD = "a process provider does not read this key: its nodes run directly on this machine"
NOWHERE = "the reference cannot be resolved on this machine now"

CAUTIONS = {
    "none": (SOUND,),
    "literal_secret": (SOUND.replace("env:MY_API_KEY", "sk-0123456789abcdef"),
        '9: groups[0].boot.env.API_KEY: this looks like a secret in plain text; instead, set an env variable to a reference to a secret: "env:NAME" or "file:PATH"'),
    "references_that_lead_nowhere": (
        SOUND.replace("env:MY_API_KEY", "file:/no/such/file").replace("env:TOKEN", "env:UNSET"),
        f"9: groups[0].boot.env.API_KEY: {NOWHERE}: file:/no/such/file: cannot be read: No such file or directory; {AS_TEXT}",
        f"11: groups[0].swarm_join.join_token_ref: {NOWHERE}: env:UNSET: the variable UNSET is not set where the reconciler runs; set it there"),
    "wishes_that_the_provider_does_not_read": (SOUND.replace("[groups.swarm_join]", WISHES),
        f"11: groups[0].shape.gpu_name: {UNREAD}",
        f"13: groups[0].shape.options.cwd: {UNREAD}",
        '13: groups[0].shape.options.join_afer: did you mean "join_after"?',
        f"14: groups[0].boot.mounts: {UNREAD}"),
    "waits_that_are_none_or_never_so_long": (
        f'{SOUND}[retry]\ninitial_delay = "2m"\njoin_timeout = 0\n',
        "16: retry.max_delay: initial_delay (2m) is longer than max_delay; raise max_delay, or lower initial_delay",
        '18: retry.join_timeout: with a timeout of 0, every try fails at once; set a duration such as "30s"'),
    "listener_that_other_machines_can_reach": (SOUND.replace("[::1]:7000", "0.0.0.0:7000"),
        "13: swarm.listen: the nodes' tokens cross the network unencrypted; listen only on a private network"),
}  # fmt: skip


@pytest.mark.parametrize("case", CAUTIONS.values(), ids=CAUTIONS)
def test_valid_but_suspicious_settings_get_a_warning(monkeypatch, case):
    text, *cautions = case
    monkeypatch.setenv("MY_API_KEY", "one")
    monkeypatch.setenv("TOKEN", "two")
    monkeypatch.delenv("UNSET", raising=False)
    loading = read(text, "toml")
    assert loading.loaded is not None
    assert [f"{each.line}: {each.path}: {each.text}" for each in loading.cautions] == cautions


def test_a_setting_with_an_invalid_value_gets_an_error_but_no_additional_warning():
    loading = read(f'{SOUND}[retry]\ninitial_delay = "1h"\nmax_delay = "2 hours"\n')
    assert [each.path for each in loading.faults] == ["retry.max_delay"]
    assert "retry.max_delay" not in [each.path for each in loading.cautions]


def test_likely_typos_in_commands_cause_warnings_in_the_short_file_syntax_but_not_in_the_older_syntax():
    released = RELEASED.replace("--fast", "$HOME/data").replace("-m worker", "-m\u00a0worker")
    in_short = IN_SHORT.replace("--fast", "$HOME/data").replace("-m worker", "-m\u00a0worker")
    assert [len(read(text).cautions) for text in (released, in_short)] == [0, 2]


def test_a_group_with_a_null_run_id_inherits_the_top_level_run_id():
    assert loaded('{"run_id": 7, "groups": [{"group_id": "w", "run_id": null}]}').shape.run_id == 7


def test_the_local_example_file_has_no_errors_or_warnings(repository):
    loading = load(str(repository / "examples" / "local.toml"))
    assert [*loading.faults, *loading.cautions] == []
    groups = [(group.group_id, group.count) for group in loading.loaded.shape.groups]
    assert groups == [("web", 2), ("worker", 3)]


def test_variables_groups_and_providers_may_be_named_like_configuration_keys():
    text = '[groups.jitter]\nenv = { count = "3", role = "" }\n[limits.process]\n[providers.count]\nkind = "process"\n'
    assert loaded(text, "toml").shape.groups[0].boot.env == {"count": "3", "role": ""}
    assert told("[groups]\njitter = 5\n") == ["2:1: groups.jitter: expected a table, found 5"]


# -- groups in the users' words -------------------------------------------------------------------

RELEASED = """\
run_id = 1
[[groups]]
group_id = "worker"
role = "worker"
count = 3
provider = "process"
[groups.boot]
verify_commands = ["true"]
start_swactor_command = "python -m worker"
args = ["--fast"]
env = { GREETING = "hello" }
"""
IN_SHORT = """\
[groups.worker]
count = 3
command = "python -m worker"
args = ["--fast"]
verify = ["true"]
env = { GREETING = "hello" }
"""


def test_the_short_and_the_verbose_syntax_for_groups_load_as_the_same_cluster_definition():
    released, in_short = loaded(RELEASED, "toml"), loaded(IN_SHORT, "toml")
    assert in_short.shape == released.shape
    for suffix, written in (("yaml", msgspec.yaml.encode), ("json", msgspec.json.encode)):
        text = written(msgspec.toml.decode(IN_SHORT)).decode()
        assert loaded(text, suffix).shape == released.shape


def test_short_and_long_group_forms_can_be_mixed_in_a_file():
    both = loaded(RELEASED + IN_SHORT.replace("groups.worker", "groups.web"), "toml").shape.groups
    assert [(each.group_id, each.role, each.count) for each in both] == [
        ("worker", "worker", 3),
        ("web", "web", 3),
    ]
    assert both[0].boot == both[1].boot


def test_validation_errors_use_a_keys_short_name_when_the_shape_file_does():
    text = (
        IN_SHORT.replace("3", "-3").replace('"hello"', "true")
        + "[groups.worker.boot]\nargs = ['x']"
    )
    assert told(text) == [
        "2:1: groups.worker.count: expected an integer from 0 to 1000000, found -3",
        "4:1: groups.worker.args: expected this setting either here or as boot.args, found both",
        "6:9: groups.worker.env.GREETING: expected a string, found true; put it in quotes",
    ]


def test_yaml_merge_keys_work_as_in_yaml_1_1():
    text = """\
x-base: &base {count: 2, command: serve, env: {A: a}}
groups:
  a: {<<: *base}
  b: {<<: [{count: 3}, *base], command: other}
"""
    groups = loaded(text).shape.groups
    assert [(each.count, each.boot.start_swactor_command) for each in groups] == [
        (2, "serve"),
        (3, "other"),
    ]


def test_paths_are_relative_to_the_shape_file_and_expand_the_home_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    (tmp_path / "key.txt").write_text("secret")
    (tmp_path / "home").mkdir()
    (tmp_path / "home" / "key.txt").write_text("secret")
    file = tmp_path / "shape.toml"
    file.write_text("""\
[groups.w]
env = { A = "file:key.txt", B = "file:~/key.txt", C = "file:$HOME/key.txt", D = "~/data" }
[providers.process]
state_dir = "$HOME/nodes"
""")
    loading = load(str(file))
    assert [str(each).partition(".toml:")[2] for each in loading.cautions] == [
        (
            "2:77: groups.w.env.D: notice: ~ and $HOME are not expanded in this value; write the full path, "
            "or begin the command with `export D=...;`"
        )
    ]
    [group] = loading.loaded.shape.groups
    at_home = f"file:{tmp_path}/home/key.txt"
    assert group.boot.env == {
        "A": f"file:{tmp_path}/key.txt", "B": at_home, "C": at_home, "D": "~/data"
    }  # fmt: skip
    assert loading.loaded.providers["process"].settings["state_dir"] == f"{tmp_path}/home/nodes"


def test_a_run_name_maps_to_a_different_run_id_for_each_user(tmp_path, monkeypatch):
    def number(user, text, *, starts=True):
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / user))
        file = tmp_path / "shape.toml"
        file.write_text(f"{text}\n{IN_SHORT}")
        return load(str(file), starts=starts).loaded.shape.run_id

    mine = number("me", 'name = "training"')
    assert number("me", 'name = "training"', starts=False) == mine
    others = [number("you", 'name = "training"'), number("me", 'name = "other"')]
    assert len({mine, *others, 1}) == 4
    assert number("me", 'name = "training"\nrun_id = 7') == 7


def test_an_unusable_state_directory_prevents_starting_a_named_run_but_not_validating_its_file(
    tmp_path, monkeypatch
):
    # given a state directory that cannot be made
    (tmp_path / "file").touch()
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "file"))
    file = tmp_path / "shape.toml"
    file.write_text(f'name = "training"\n{IN_SHORT}')
    # then the file can be checked, and the start says which folder it is and what to set
    assert load(str(file)).loaded.run_id is None
    [fault] = load(str(file), starts=True).faults
    assert str(tmp_path / "file" / "cluster-reconciler") in fault.found
    assert "XDG_STATE_HOME" in fault.found


SNAPSHOT = "models--google--bert_uncased_L-2/snapshots/1110a243fdf4706b3f48f1d95db1a4f5529b4d41"


@pytest.mark.parametrize(
    ("words", "warns"),
    [
        (f"hub/{SNAPSHOT}", False),
        (f"--model=/data/{SNAPSHOT}/onnx", False),
        ("subnet-0bb1c79de3ec74a58", False),
        ("--network subnet-0f9e8d7c6b5a41230", False),
        ("--password subnet-0bb1c79de3ec74a58", True),
        (f"{SNAPSHOT} hf_{'aB3dE6gH9' * 4}", True),
    ],
)
def test_a_public_id_gets_no_warning_about_secrets_but_stays_masked(words, warns):
    cautions = read(f'[groups.w]\ncommand = "embed {words}"', "toml").cautions

    assert ["like a secret" in caution.text for caution in cautions] == [True] * warns
    assert "***" in with_secrets_masked(f"embed {words}")
