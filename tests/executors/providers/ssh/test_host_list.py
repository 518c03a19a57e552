"""Hosts as people write them: ranges, tables and host files; and what `validate` says of them."""

import json

import pytest

from cluster_reconciler import Group, SshHost, SshProvider
from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.actors.runs.manager.run_identity import to_json_without_webhook_urls
from cluster_reconciler.actors.runs.shape_files.comparison import (
    describe_change,
    plan_shape_file_changes,
)
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.providers.ssh.host_list import (
    expand_host_arguments,
    matching_hosts,
)

LAB = """hosts = ["login", { host = "me@gpu[1-2]:2222", slots = 2, labels = ["a100"] }]"""


@pytest.fixture
def read(tmp_path):
    def loaded(provider, groups="[groups.w]\nprovider = 'ssh'\ncommand = 'x'", file=None):
        if file is not None:
            (tmp_path / "hosts").write_bytes(file if isinstance(file, bytes) else file.encode())
        (tmp_path / "cluster.toml").write_text(f"[providers.ssh]\n{provider}\n{groups}\n")
        return load(str(tmp_path / "cluster.toml"))

    return loaded


def hosts_of(loading):
    assert not loading.faults
    return [*loading.loaded.providers["ssh"].settings["hosts"]]


def group(name, count, more=""):
    return f"[groups.{name}]\nprovider = 'ssh'\ncommand = 'x'\ncount = {count}\n{more}\n"


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("gpu[08-10]", "gpu08 gpu09 gpu10"),
        ("gpu[9-10,3].lab,login", "gpu9.lab gpu10.lab gpu3.lab login"),
        ("r[1-2]n[01:02]", "r1n01 r1n02 r2n01 r2n02"),
        ("me@10.0.0.[7-8]:2222", "me@10.0.0.7:2222 me@10.0.0.8:2222"),
        ("[fd00::7]:22", "[fd00::7]:22"),
    ],
)
def test_a_host_range_expands_to_individual_hosts(read, text, names):
    assert hosts_of(read(f"hosts = ['{text}']")) == names.split()


def test_settings_given_for_a_range_of_hosts_apply_to_each_host_and_can_be_saved_and_reloaded(read):
    entry = "{ host = 'n[1-2]', slots = 4, address = '10.1.0.[5-6]', labels = ['ib'] }"

    loading = read(f"hosts = [{{ host = 'login' }}, {entry}]")

    assert hosts_of(loading) == [
        "login",
        SshHost("n1", 4, "10.1.0.5", ("ib",)),
        SshHost("n2", 4, "10.1.0.6", ("ib",)),
    ]
    stored = json.loads(json.dumps(to_json_without_webhook_urls(loading.loaded.providers)))["ssh"]
    assert ProviderEntry.from_stored(ProviderEntry, stored) == loading.loaded.providers["ssh"]


@pytest.mark.parametrize(
    ("entry", "said"),
    [
        ("'gpu[4-1]'", "write the smaller number first"),
        ("'gpu[1-'", 'expected a range such as "gpu[01-16]"'),
        ("'gpu{1..4}'", 'expected a range such as "gpu[01-16]"'),
        ("'n[1-999999999][1-999999999]'", "expected at most 10000 hosts"),
        ("'gpu[1-3]', 'GPU2'", 'hosts[1]: expected each host only once, found "GPU2" again'),
        ("{ host = 'a', slot = 2 }", 'did you mean "slots"?'),
        ("{ host = 'a', slots = 0 }", "hosts[0].slots: expected an integer from 1"),
        ("{ slots = 2 }", "hosts[0].host: expected this key"),
        ("{ host = 'a', address = 'b:22' }", "without a port"),
        ("{ host = 'a[1-2]', address = 'b' }", "an address for each of 2 hosts"),
        ("{ host = 'a', labels = ['two words'] }", "a label of one word"),
        ("{ host = '-oProxyCommand=x' }", 'expected a host such as "gpu1"'),
        ("7", "hosts[0]: expected a string"),
    ],
)
def test_an_invalid_hosts_entry_gives_a_single_error(read, entry, said):
    [fault] = read(f"hosts = [{entry}]").faults

    assert said in str(fault)


MPI = "# Räume\n\ngpu1 slots=8 max_slots=8\ngpu[2-3]\tslots = 2 labels=old, small  # new\ncpu\ncpu"


@pytest.mark.parametrize(
    "content",
    [
        MPI,
        MPI.replace("\n", "\r\n").encode("utf-8-sig"),
    ],
    ids=["plain", "windows"],
)
def test_hosts_from_a_hosts_file_are_added_to_those_in_the_shape_file(read, content):
    loading = read("hosts = ['login']\nhosts_file = 'hosts'", file=content)

    old = [SshHost(name, 2, labels=("old", "small")) for name in ("gpu2", "gpu3")]
    assert hosts_of(loading) == ["login", SshHost("gpu1", 8), *old, SshHost("cpu", 2)]


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "cp1252"])
def test_a_hosts_file_in_another_encoding_is_refused(read, encoding):
    [fault] = read("hosts_file = 'hosts'", file=MPI.encode(encoding)).faults

    assert (fault.expected, fault.hint) == ("a host file in UTF-8", "save the file as UTF-8")


@pytest.mark.parametrize(
    ("content", "said"),
    [
        (None, "expected a file that exists"),
        ("# none yet\n", "a host file with at least one host"),
        ("a\n10.0.0.2 b\n", 'found "b" on line 2 of hosts'),
        ("a slots=eight\n", 'found "slots=eight" on line 1'),
        ("a slots=2\na slots=4\n", "a host's slot count only on the first line"),
        ("name,slots\ngpu1,8\n", "CSV is not read"),
        ("gpu1, a100\ngpu2, v100\n", 'found "gpu1,a100" on line 1'),
        ("gpu1,8\n", "CSV is not read"),
        ("a:8\n", "write `a slots=8`, or for a port `ssh://a:8`"),
    ],
)
def test_an_invalid_hosts_file_gives_a_single_error_that_points_to_the_problem(read, content, said):
    [fault] = read("hosts_file = 'hosts'", file=content).faults

    assert fault.path == "providers.ssh.hosts_file"
    assert said in str(fault)


def test_a_hosts_file_may_contain_a_slurm_node_list(read):
    assert hosts_of(read("hosts_file = 'hosts'", file="n[1,3],login\n")) == ["n1", "n3", "login"]


@pytest.mark.parametrize("word", ["!login", "^a100"])
def test_a_negated_host_selector_is_reported_as_unsupported(read, word):
    [fault] = read(LAB, group("w", 1, f"hosts = '{word}'")).faults

    assert "no host can be excluded" in str(fault)


@pytest.mark.parametrize(
    ("words", "chosen"),
    [("a100", 2), ("gpu*", 2), ("gpu[2-9]", 1), ("GPU1 login", 2), ("me@gpu1:2222", 1), ("gpu", 0)],
)
def test_hosts_are_chosen_by_label_pattern_range_or_name(words, chosen):
    hosts = expand_host_arguments(["login", {"host": "me@gpu[1-2]:2222", "labels": ["a100"]}], None)

    assert len(matching_hosts(words.split(), hosts)) == chosen


def test_a_groups_host_selector_is_stored_in_its_provider_options(read):
    loading = read(LAB, group("any", 1) + group("some", 1, "hosts = 'a100'"))

    chosen = {"hosts": "a100", "enable": "hosts"}
    assert [one.shape.options for one in loading.loaded.shape.groups] == [{}, chosen]
    in_python = Group("some", provider="ssh", command="x", hosts=["a100"])
    assert in_python.shape.options == chosen


@pytest.mark.parametrize(
    ("groups", "faults", "cautions"),
    [
        (group("w", 5), "", ""),
        (group("w", 6), "", "providers.ssh.hosts: warning: these hosts have capacity for 5 of 6"),
        (group("w", 1, "hosts = 'a10'"), 'found "a10"; did you mean "a100"?', ""),
        (group("w", 5, "hosts = 'a100'\ntogether = true"), "have capacity for 4", ""),
        (
            group("a", 3, "hosts = 'a100'") + group("b", 2, "hosts = 'gpu1'"),
            "",
            "capacity for 4 of 5",
        ),
        (group("w", 40, "gpu = 1\ntogether = true"), "", ""),
    ],
)
def test_validate_command_reports_unknown_host_selectors_and_too_few_slots(
    read, groups, faults, cautions
):
    loading = read(LAB, groups)

    for found, expected in (loading.faults, faults), (loading.cautions, cautions):
        assert [expected in str(one) for one in found] == [True] * bool(expected), found


def test_plan_command_lists_each_changed_host_and_ignores_host_order(read):
    old = read("hosts = ['a', 'b', 'c', 'd']\npython = 'python3'")

    report = plan_shape_file_changes(
        old, read("hosts = ['d', 'e', {host='b', slots=2}, 'a']\npython = 'py'")
    )

    assert {describe_change(one): one.takes_effect for one in report.settings} == {
        'providers.ssh.hosts: nothing -> "e"': "at_once",
        'providers.ssh.hosts: "b" -> "b slots=2"': "at_once",
        'providers.ssh.hosts: "c" -> nothing': "at_once",
        'providers.ssh.python: "python3" -> "py"': "at_a_new_start",
    }


def test_the_json_schema_covers_each_way_of_specifying_ssh_hosts(capsys):
    assert main(["schema"]) == 0

    tables = json.loads(capsys.readouterr().out)["$defs"]
    provider, host = tables["SshProvider"], tables["SshHost"]
    forms = [{"type": "string"}, {"$ref": "#/$defs/SshHost"}]
    assert provider["properties"]["hosts"]["items"] == {"anyOf": forms}
    assert (provider["if"], provider["else"]) == (
        {"required": ["hosts_file"]},
        {"required": ["hosts"]},
    )
    assert (host["required"], [*host["properties"]]) == (
        ["host"],
        ["host", "slots", "address", "labels"],
    )
    assert tables["Group"]["properties"]["hosts"]["type"] == ["array", "null", "string"]


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({}, "hosts: expected a list"),
        ({"hosts": "gpu1"}, "^hosts: expected"),
        ({"hosts": ["-oX=y"]}, "^hosts: expected"),
        ({"hosts": ["gpu1"], "slots": 0}, "^slots: expected"),
        ({"hosts": [{"host": "a", "slot": 2}]}, "unknown field `slot`"),
        ({"hosts": [SshHost("a", slots=0)]}, "hosts: expected slots from 1"),
        ({"hosts": [SshHost("a", labels="big")]}, "hosts: expected a string, or a table"),
        ({"hosts": ["a", SshHost("a", 2)]}, "each host only once"),
        ({"hosts_file": "none"}, "hosts_file: expected a file that exists"),
    ],
)
def test_ssh_provider_rejects_invalid_hosts_or_slots(given, said):
    with pytest.raises(ValueError, match=said):
        SshProvider(**given)
