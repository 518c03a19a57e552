"""Each fault is told once, at its place, with what was expected and found there.

More of them are in `tests/actors/interfaces/cli/goldens/`, which shows the frequent ones in all three formats.
"""

import json
import tomllib

import pytest

from cluster_reconciler.actors.runs.shape_files.syntax.reading import KeyOffsetScanner
from tests.kits.cli.shape_file_kit import TOML, YAML, read, told, unknown

BOOT = f"{TOML}[groups.boot]\n"
DURATION = 'expected a duration such as "500ms", "10s", "2m" or "1h", or a number of seconds'
REFERENCE = 'expected a reference to a secret: "env:NAME" or "file:PATH"'
AGAIN = "expected each key only once, found a duplicate of the key on line"
ENDLESS = "expected at most 16 MiB of values with aliases expanded, found more"

IN_TOML = {
    "unknown_key": (f"{TOML}[swarm]\nzzz = 1\n",
        '8:1: swarm.zzz: expected one of the keys listen, heartbeat, grace, advertise, found "zzz"'),
    "misspelt_key": (TOML.replace("count", "cuont"), unknown("5:1: groups[0].cuont", "cuont", "count")),
    "word_of_another_tool": (f'{TOML}run = "serve"\n', unknown("7:1: groups[0].run", "run", "command")),
    "misspelt_table": (TOML.replace("groups", "group"), unknown("2:1: group", "group", "groups")),
    "key_of_the_group": (f"{BOOT}count = 3\n",
        '8:1: groups[0].boot.count: expected a known key, found "count"; move it to [groups.NAME]'),
    "missing_keys": (f'[[groups]]\ncount = 1\n{BOOT[len(TOML):]}[[groups.boot.mounts]]\nhost_path = "/a"\n',
        "1:1: groups[0].group_id: expected this key, found nothing",
        "4:1: groups[0].boot.mounts[0].container_path: expected this key, found nothing"),
    "types_and_bounds": (
        f"{TOML.replace('count = 1', 'count = -1').replace('1', 'true', 1)}[retry]\njitter = 1.5\nleast_delay = 0\noperation_timeout = true\n",
        "1:1: run_id: expected an integer from 0 to 2^63 - 1, found true",
        "5:1: groups[0].count: expected an integer from 0 to 1000000, found -1",
        "8:1: retry.jitter: expected a number from 0 to 1, found 1.5",
        "9:1: retry.least_delay: expected a duration greater than 0, found 0",
        f"10:1: retry.operation_timeout: {DURATION}, found true"),
    "an_entry_of_a_list": (f'{BOOT}args = [\n  "a",\n  5,\n]\n',
        "10:3: groups[0].boot.args[1]: expected a string, found 5; put it in quotes"),
    "swarm": (f'{TOML}[swarm]\nlisten = "7000"\nheartbeat = "10s"\n',
        '7:1: swarm.grace: expected a duration above the heartbeat (10s), found 5s',
        '8:1: swarm.listen: expected host:port with a port up to 65535, such as "127.0.0.1:0" or "[::1]:0", found "7000"'),
    "forms_of_other_tools": ('[groups.w]\ncommand = ["a", "b"]\nenv = ["A=1"]\nname = "x"\n',
        "2:1: groups.w.command: expected a string, found a list; write it as one text",
        "3:1: groups.w.env: expected a table, found a list; write a key and a value for each",
        '4:1: groups.w.name: expected a known key, found "name"; a group is named by its table; a run\'s name goes at the top of the file'),
    "groups": (f"{TOML}run_id = 8\n[[groups]]\ngroup_id = 'w'\n[[groups]]\ngroup_id = 'our workers'\n",
        "7:1: groups[0].run_id: expected the run_id of the file, or none, found 8",
        '9:1: groups[1].group_id: expected a unique group_id, found "w", as on line 3',
        '11:1: groups[2].group_id: expected a short name without spaces and slashes, found "our workers"'),
    "nodes": ("[groups.a]\ncount = 1_000_000\n[groups.b.shape.options]\njoin_after = 'soon'\n",
        "1:1: groups: expected at most 1000000 nodes together, found 1000001",
        '4:1: groups.b.shape.options.join_after: expected a time such as "500ms" or "2s", found "soon"'),
    "providers": (f"{TOML}[limits.cloud]\nin_flight = 0\n[providers]\na = {{ kind = 'process', state_dir = '/x' }}\nprocess = {{ state_dir = '/./x' }}\n",
        '7:1: limits.cloud: expected a known provider (a, docker, ec2, kubernetes, process, slurm, ssh, vast), found "cloud"',
        "8:1: limits.cloud.in_flight: expected an integer from 1 to 1000000, found 0",
        '11:13: providers.process.state_dir: expected a unique state_dir, found "/./x", as on line 10'),
    "provider_without_a_kind": (f"{TOML}[providers.big]\n",
        '7:1: providers.big.kind: expected a known provider (docker, ec2, kubernetes, process, slurm, ssh, vast), found "big"; this table has no kind; add one, such as kind = "ssh"'),
    "token_that_is_not_quoted_back": (
        f'{TOML}[groups.swarm_join]\njoin_token_ref = "ghp_0123456789abcdef"\n',
        f"8:1: groups[0].swarm_join.join_token_ref: {REFERENCE}, found a string that is not a reference"),
    "reference_to_nothing": (f'{TOML}[groups.swarm_join]\njoin_token_ref = "env:"\n',
        f'8:1: groups[0].swarm_join.join_token_ref: {REFERENCE}, found a string that is not a reference'),
    "key_twice": (f"{TOML}count = 2\n", f"7:1: groups[0].count: {AGAIN} 5; remove one"),
    "table_twice": (f"{TOML}[retry]\nseed = 1\n[retry]\n", f"9:1: retry: {AGAIN} 7; remove one"),
    "table_in_an_inline_table": (f"{TOML}boot = {{}}\n[groups.boot.env]\n",
        f"8:1: groups[0].boot: {AGAIN} 7; remove one"),
    "no_value": ("run_id =\n", "groups: expected this key, found nothing",
        "1:9: run_id: expected a value, found the end of the line; put text in double quotes"),
    "no_equals_sign": (TOML.replace("run_id =", "run_id"),
        "1:8: run_id: expected '=' after a key in a key/value pair, found \"1\""),
    "no_quotes": (TOML.replace('"r"', "True"),
        '4:8: groups[0].role: expected a value, found "True"; write true or false, or leave the key out'),
    "curly_quotes": (TOML.replace('"r"', "\u201cr\u201d"),
        "4:8: groups[0].role: expected a value, found a left double quotation mark (U+201C); write a plain one"),
    "backslash": (TOML.replace('"r"', '"C:\\work"'),
        '4:11: groups[0].role: expected an escape, found "\\work\\""; in single quotes a backslash is only a backslash'),
    "digits": (f"run_id = {'9' * 5000}\n",
        f'1:10: expected a shorter key or number, found "{"9" * 57}..."'),
    "key_of_a_thousand_parts": (f"run_id = 1\n{'a.' * 1000}b = 1\n",
        f'2:1: expected a shorter key or number, found "{"a." * 28}a..."'),
}  # fmt: skip

IN_YAML = {
    "words_that_are_no_numbers": (YAML.replace("1", "012", 1),
        '1:1: run_id: expected an integer from 0 to 2^63 - 1, found "012"'),
    "numbers_that_are_no_words": (YAML.replace("role: r", "role: 1.10"),
        "3:17: groups[0].role: expected a string, found a number; put it in quotes"),
    "words_for_true_and_false": (YAML.replace("role: r", "shape: {require_verified: no}"),
        '3:25: groups[0].shape.require_verified: expected true or false, found "no"; write false'),
    "number_with_the_tag_of_a_text": (YAML.replace("role: r", "role: !!str 5").replace("1", "!!str 1", 1),
        '1:1: run_id: expected an integer from 0 to 2^63 - 1, found "1"; write it without quotes'),
    "key_twice": (f"{YAML}run_id: 2\n", f"4:1: run_id: {AGAIN} 1; remove one"),
    "tags": ("run_id: !!python/name:os.exit 1\ngroups: !x []\n",
        '1:9: run_id: expected a value without a tag, found "!!python/name:os.exit 1"',
        '2:9: groups: expected a value without a tag, found "!x []"'),
    "two_documents": ("run_id: 1\n---\nrun_id: 2\n",
        '2:1: expected one shape in a file, found "---"'),
    "tab": ("run_id: 1\ngroups:\n\t- a\n",
        '3:1: expected spaces as indentation, found a tab'),
    "template": (YAML.replace("1", "{{ run }}", 1),
        '1:10: run_id: expected a value, found "{ run }}"; a template was not filled in'),
    "alias_of_itself": ("run_id: 1\ngroups: &a [*a]\n",
        ENDLESS),
    "merge_of_itself": ("a: &a {<<: *a}\n",
        ENDLESS),
    "an_alias_tells_once": (
        "run_id: 1\ngroups:\n- {group_id: a, boot: &b {args: 5}}\n- {group_id: b, boot: *b}\n",
        "3:27: groups[0].boot.args: expected a list, found 5; put it in brackets: [...]"),
    "text": ("hello\n", '1:1: expected a table, found "hello"'),
    "null": ("~", "1:1: expected a shape with groups, found an empty file"),
}  # fmt: skip

IN_JSON = {
    "missing_groups": ('{"run_id": 1}', "1:1: groups: expected this key, found nothing"),
    "not_a_number": ('{"groups": [{"group_id": "w", "shape": {"min_up_mbps": NaN}}]}',
        "1:41: groups[0].shape.min_up_mbps: expected a number from 0 to 2^63 - 1, found NaN"),
    "terminal_escape": ('{"groups": [], "a\\u001b[31m": 1}',
        '1:16: a\\x1b[31m: expected a known key, found "a\\u001b[31m"; remove it, or look up the keys with `cluster-reconciler schema`'),
    "list": ("[1]", "1:1: expected a table, found a list"),
    "table_twice": ('{"groups": [], "retry": {"seed": 1}, "retry": {"seed": 1}}',
        f"1:38: retry: {AGAIN} 1; remove one"),
    "comment": ('{"run_id": 1, // mine\n "groups": []}',
        '1:15: run_id: expected a key or a value, found "// mine"; JSON has no comments'),
}  # fmt: skip

CASES = [
    pytest.param(suffix, text, faults, id=f"{suffix}-{name}")
    for suffix, cases in (("toml", IN_TOML), ("yaml", IN_YAML), ("json", IN_JSON))
    for name, (text, *faults) in cases.items()
]


@pytest.mark.parametrize(("suffix", "text", "faults"), CASES)
def test_each_shape_file_error_is_reported_once_at_its_position(suffix, text, faults):
    assert told(text, suffix) == faults


@pytest.mark.parametrize(
    ("suffix", "text", "fault", "caution"),
    [
        ("toml", f'count\u00a0= 1\n{TOML}', "1:6: count: expected '=' after a key in a key/value pair, found a no-break space (U+00A0); write a plain one", None),
        ("yaml", YAML.replace("count: 1", "count:\u00a01"), """3:32: groups[0].count:\\xa01: expected a known key, found "count:\\xa01" (did you mean "count"?); the text contains a no-break space (U+00A0)""", None),
        ("json", '{"groups": [], "run_id\u200b": 1}', '1:23: run_id\\u200b: expected a known key, found "run_id\\u200b" (did you mean "run_id"?); the text contains a zero width space (U+200B)', None),
        ("toml", f'{TOML}command = "python\u00a0-m worker"\n', None, "7:18: groups[0].command: warning: the value contains a no-break space (U+00A0)"),
    ],
    ids=["syntax", "yaml", "key", "command"],
)  # fmt: skip
def test_a_non_breaking_space_in_a_shape_file_is_reported_with_its_column(
    suffix, text, fault, caution
):
    loading = read(text, suffix)
    assert told(text, suffix) == ([fault] if fault else [])
    if caution:
        assert [str(each).partition(f".{suffix}:")[2] for each in loading.cautions] == [caution]


# -- places ---------------------------------------------------------------------------------------

# A ~~~ stands for three double quotes; the numbers are their own lines.
NUMBERED = r"""# a comment with "quotes" and = signs
a = 2
b.c."d.e" = 3 # [not.a.table]
'f"g' = 4
"h\"\u0041" = 5
"strings" = ["# ]", ''']''', "\"]", ~~~
[x]
a = 0 \~~~
~~~]
list = [
  11,
  12, # ]
  { inner = 13, other = [13, 13] },
]
[table]
a = 16
  [table.sub] # a comment
  a = 18
[[entries]]
a = 20
[entries.sub]
a = 22
[[entries.deep]]
a = 24
[[entries.deep]]
a = 26
[[entries]]
a = 28
[entries.sub]
a = 30
date = 1979-05-27 07:32:00Z
inline = { a = 32, "b c" = 32, list = [
  33 ] }
""".replace("~~~", '"""')

NUMBERED_JSON = """{"a": 1, "b\\u0041": [1,
2,
  {"c": 3}, "]", "}\\\\", [
4
]], "d"
:
7, "e": {}, "f": [], "g": 7e0}"""


def leaves(value, path=()):
    """Every number with its path."""
    if not isinstance(value, dict | list):
        return {path: value} if isinstance(value, int | float) else {}
    items = value.items() if isinstance(value, dict) else enumerate(value)
    return {
        place: leaf for key, item in items for place, leaf in leaves(item, (*path, key)).items()
    }


def test_toml_and_json_values_are_mapped_to_their_source_lines():
    in_toml = KeyOffsetScanner(NUMBERED, lambda text: tomllib.loads(f"key = {text}")["key"])
    in_json = KeyOffsetScanner(NUMBERED_JSON, json.loads)
    for text, places, tree in (
        (NUMBERED, in_toml, tomllib.loads(NUMBERED)),
        (NUMBERED_JSON, in_json, json.loads(NUMBERED_JSON) | {"d": 5}),
    ):
        numbers = leaves(tree)
        assert len(numbers) >= 7
        lines = {path: text.count("\n", 0, places.found[path]) + 1 for path in numbers}
        assert lines == numbers
