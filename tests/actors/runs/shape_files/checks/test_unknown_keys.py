"""An unknown key is one fault, with our name for it or a hint that is true."""

import pytest

from cluster_reconciler.actors.runs.shape_files.checks import unknown_keys
from cluster_reconciler.actors.runs.shape_files.schema.json_schema import json_schema
from tests.kits.cli.shape_file_kit import read, told


@pytest.mark.parametrize(
    ("lines", "text"),
    [
        ('artifacts = ["model.pt"]\noutputs_to = "here"', 'did you mean "outputs"?'),
        ('restartPolicy = "Never"\nparallel = 2', 'did you mean "restart"?'),
        ('command = "a"\nrestart = "never"\ntimeout = "1h"', 'did you mean "time_limit"?'),
        ('command = "a"\nmatrix.lr = [1, 2]\ntimeout = "1h"', 'did you mean "time_limit"?'),
        ('max_runtime = "1h"', 'did you mean "time_limit"?'),
        ('timeout = "1h"', "write time_limit; if it says when a node is ready"),
        ("backoffLimit = 2", 'did you mean "retries"?'),
        ('depends_on = ["a"]', 'write after = ["prepare"]'),
        ('cwd = "a"', "a group's workdir"),
        ('volumes = ["a:/a"]', 'did you mean "mounts"?'),
        ('mount = ["a"]', 'did you mean "mounts"?'),
        ('commands = ["a", "b"]', 'did you mean "command"?'),
        ('environment = ["A=b"]', 'did you mean "env"?'),
        ('evn = { A = "address:absent-0" }', 'did you mean "env"?'),
        ('python = "3.12"', "no Python is installed for you"),
        ("num_nodes = 2", 'did you mean "count"?'),
        ("maxUnavailable = 2", 'did you mean "max_unavailable"?'),
        ("tags = 2", "here it is called provider_labels; move it to [groups.NAME.shape]"),
        ("disk_size = 2", 'did you mean "disk"?'),
        ("count = 1\ncuont = 2", "which this table has already"),
        ('comment = "a"', "remove it, or look up the keys"),
        ('billing = "a"', "remove it, or look up the keys"),
        ('provder = "docker"\nimage = "a"\ncount = 2\nready.port = 80', 'did you mean "provider"?'),
        ('provider = "docker"\nshap.image = "a"', 'did you mean "shape"?'),
        ('provider = "docker"\n[provider.docker]\nimage = "a"', 'did you mean "providers"?'),
        ('provider = "a"\n[provders.a]\nkind = "ssh"\nhosts = ["a"]', 'did you mean "providers"?'),
    ],
)
def test_an_unknown_group_setting_gives_a_single_error_with_a_hint(lines, text):
    loading = read(f"[groups.w]\n{lines}")

    [fault] = loading.faults + loading.cautions
    assert text in str(fault)


def test_the_error_for_a_top_level_num_nodes_key_suggests_the_count_key_in_a_group_table():
    [fault] = told("num_nodes = 2\n[groups.w]")

    assert fault.endswith("here it is called count; move it to [groups.NAME]")


def test_hints_for_unknown_shape_file_keys_are_consistent_with_the_schema():
    tables = json_schema()["$defs"]
    ours = {key for table in tables.values() for key in table["properties"]}

    for names in unknown_keys._NAMES, *unknown_keys._NAMES_IN.values():
        assert {*names.values()} <= ours
    assert unknown_keys._HINTS.keys().isdisjoint(tables["Group"]["properties"])
