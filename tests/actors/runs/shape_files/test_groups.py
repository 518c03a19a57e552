"""Groups by name beside a list of groups, and what a command and its secrets may be."""

import pytest

from cluster_reconciler.executors.kinds.paths import with_absolute_file_reference
from tests.kits.cli.shape_file_kit import TOML, read, told, unknown


@pytest.mark.parametrize("name", ["dev", "root", "options"])
def test_a_group_name_may_resemble_a_configuration_key(name):
    groups = f"[groups.web]\ncommand = 'true'\n[groups.{name}]\ncommand = 'true'\n"
    below_a_list = f"{TOML}[groups.{name}]\ncommand = 'true'\n"
    assert [told(groups), told(below_a_list)] == [[], []]


@pytest.mark.parametrize(
    ("keys", "fault"),
    [
        ("args = ['x']", None),
        ("env = { A = 'x' }", None),
        ("comand = 'x'", unknown("8:1: groups[0].web.comand", "comand", "command")),
    ],
)
def test_a_named_group_table_after_a_toml_list_of_groups_is_parsed_as_a_separate_group(keys, fault):
    assert told(f"{TOML}[groups.web]\n{keys}\n") == [fault] * bool(fault)


def test_validation_warns_when_toml_reads_a_group_named_env_as_the_previous_groups_env_table():
    [caution] = read(f"{TOML}[groups.env]\ncommand = 'x'\n").cautions
    assert (caution.path, caution.line) == ("groups[0].env", 7)


def test_a_named_group_inside_a_yaml_list_gets_advice_to_remove_the_dash():
    [fault] = told("groups:\n- worker: {command: x}\n", "yaml")
    assert fault.endswith(
        "group_id: expected this key, found nothing; or leave out the list, in YAML the dash"
    )


@pytest.mark.parametrize(
    ("suffix", "text"),
    [
        ("yaml", "x-base: &base {args: [x]}\ngroups: {w: {<<: *base}}\n"),
        ("toml", "x-mine = 1\n[groups.w]\nargs = ['x']\n"),
        ("json", '{"$schema": "./cluster.schema.json", "groups": {"w": {"args": ["x"]}}}'),
    ],
)
def test_a_shape_file_may_have_a_schema_key_and_extension_keys_starting_with_x_at_the_top_level(
    suffix, text
):
    assert read(text, suffix).loaded.shape.groups[0].boot.args == ("x",)


def test_a_misplaced_options_table_is_not_read_as_a_group():
    [fault] = told(f"{TOML}[groups.options]\njoin_after = '1s'\n")
    assert "groups[0].options: expected" in fault


@pytest.mark.parametrize("key", ["command = 'a\\u0000b'", "env = { A = 'a\\u0000b' }"])
def test_a_nul_character_in_a_command_or_env_is_refused(key):
    [fault] = told("[groups.w]\n" + key.replace("'", '"') + "\n")
    assert "expected text without a NUL" in fault


def test_a_secret_file_is_looked_up_beside_the_shape_file_then_in_the_current_folder(
    tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "conf").mkdir()
    (tmp_path / "key").write_text("secret")
    file = str(tmp_path / "conf" / "a.toml")
    assert with_absolute_file_reference(file, "file:key") == f"file:{tmp_path}/key"
    (tmp_path / "conf" / "key").write_text("another")
    assert with_absolute_file_reference(file, "file:key") == f"file:{tmp_path}/conf/key"


@pytest.mark.parametrize(
    ("suffix", "text"),
    [
        ("toml", "[groups.w.env]\nDB_PASSWORD = +8839201775\n"),
        ("toml", '[groups.w.env]\n"DB_PASSWORD=8839201775" = "1"\n'),
        ("toml", "[groups.w]\nargs = ['--password', 8839201775]\n"),
        ("yaml", "groups: {w: {env: {DB_PASSWORD=8839201775}}}\n"),
        ("yaml", "groups: {w: {env: {DB_PASSWORD:8839201775}}}\n"),
    ],
)
def test_no_field_of_a_validation_error_contains_a_secret(suffix, text):
    [fault] = read(text, suffix).faults
    assert "8839201775" not in repr(fault)
    assert "***" in repr(fault)
