"""`ready`, `stop_time`, `verify_time` and `containment`, in files and in Python."""

import json
from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler import BootSpec, ReadyCheck
from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.actors.runs.control.client.waiting import default_startup_timeout
from cluster_reconciler.actors.runs.shape_files.comparison import (
    describe_node_changes,
    plan_shape_file_changes,
)
from cluster_reconciler.actors.testing.words import cluster, group, shape
from cluster_reconciler.actors.trace.checksums import effect_checksum
from cluster_reconciler.executors.redaction.secret_words import literal_secrets
from cluster_reconciler.messages import ShapeError
from tests.kits.cli.shape_file_kit import read, told

HEAD = '[groups.w]\ncommand = "serve"\n'


def shape_of(**boot):
    return shape(replace(group(), boot=BootSpec(**boot))).canonical()


@pytest.mark.parametrize(
    ("text", "place", "words"),
    [
        ("ready = {}", "3:1", "one of port, http, command and output, found none"),
        ("ready = 8000", "3:1", "such as ready = { port = 8000 }"),
        ('ready = { port = 1, output = "a" }', "3:1", "found port and output"),
        ("ready = { port = 0 }", "3:11", "from 1 to 65535"),
        ('ready = { port = "80" }', "3:11", "without quotes"),
        ("ready = { prot = 80 }", "3:11", 'mean "port"'),
        ('ready = { command = " " }', "3:11", "a blank text"),
        ('ready = { every = 1, output = "a" }', "3:11", "remove `every`"),
        (r'boot.ready = { output = "a\nb" }', "3:16", "a line break"),
        (r'ready = { output = "a\u0000" }', "3:11", "without a NUL"),
        (r'ready = { command = "a\u0000" }', "3:11", "without a NUL"),
        ("ready = { failures = 0, port = 1 }", "3:11", "from 1 to"),
        ("ready = { timeout = 0, port = 1 }", "3:11", "above 0"),
        ("ready = { interval = 1, port = 1 }", "3:11", 'mean "every"'),
        ("ready = { retries = 1, port = 1 }", "3:11", 'mean "failures"'),
        ("healthcheck = { port = 1 }", "3:1", 'mean "ready"'),
        ('stop_grace_period = "1m"', "3:1", 'mean "stop_time"'),
        ('healthcheck = "x"\nready.port = 1', "3:1", "it is called ready"),
        ('ready = { http = "/" }', "3:11", 'such as "http://localhost:8000/health"'),
        ('ready = { path = "/" }', "3:11", "give the whole URL in ready.http"),
        ('ready = { port = "$PORT" }', "3:11", "ready.port_step"),
        ("port = 80", "3:1", "move it to [groups.NAME.ready]"),
        ('stop_time = "169h"', "3:1", "from 0 to 7 days"),
        ('verify_time = "20"', "3:1", "a unit is missing"),
        ("stop_time = 0\nboot.stop_time = 10", "3:1", "found both"),
        ('containment = "subreaper"', "3:1", "move it to [providers.process]"),
        ('[providers.process]\ncontainment = "namespaces"', "4:1", 'mean "namespace"'),
        ('[providers.process]\ncontainment = ""', "4:1", '"namespace" or "subreaper"'),
    ],
)
def test_an_invalid_ready_setting_gives_a_single_error_at_its_position(text, place, words):
    [fault] = told(HEAD + text)

    assert fault.startswith(f"{place}:")
    assert words in fault


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("count = 2\nready.port = 80", "ready.port_step = 1"),
        ("ready.port = 80\n[groups.v]\nready.port = 80", 'group "w" has port 80'),
        ("ready = { port = 80, failures = 2 }", "no effect without ready.every"),
        ("ready = { port = 80, check_time = 2 }", "no effect without ready.command"),
        ('ready = { port = 80, every = "99ms" }', "less than 100ms apart"),
        ('ready.port = 80\nshape.options.join_after = "1s"', "no effect when `ready` is set"),
        ('ready.command = "ask --password tomato-3-and-more"', "looks like a secret"),
        ('boot.ready.command = "curl\xa0-f"', "no-break space"),
        ('ready.output = "is\xa0up"', "no-break space"),
    ],
)
def test_a_readiness_check_that_is_probably_misconfigured_loads_with_exactly_one_warning(
    text, words
):
    loading = read(HEAD + text)

    assert loading.loaded
    assert [words in caution.text for caution in loading.cautions] == [True]


@pytest.mark.parametrize(
    ("old", "new", "changes"),
    [
        ("", 'stop_time = 10\nverify_time = "30m"', []),
        ('verify = ["a"]', 'verify = ["a"]\nboot.verify_time = "30m"', []),
        ("ready.port = 80", 'boot.ready = { port = 80, timeout = "5m", check_time = 30 }', []),
        ("", 'verify = ["a"]', ['verify[0]: nothing -> "a"']),
        ('verify = ["a"]', "", ['verify[0]: "a" -> nothing']),
        ('verify = ["a"]', 'verify = ["a"]\nverify_time = 60', ['verify_time: "30m" -> "1m"']),
        ("", "stop_time = 0", ['stop_time: "10s" -> "0ms"']),
        ("", "ready.port = 80", ["ready.port: nothing -> 80"]),
        ('ready.output = "a"', "", ['ready.output: "a" -> nothing']),
        ("ready.port = 1", "ready = { port = 1, timeout = 60 }", ['ready.timeout: "5m" -> "1m"']),
        ("", "repair_share = 0.5", ["repair_share: 0.333 -> 0.5"]),
    ],
)
def test_plan_command_ignores_ready_and_stop_settings_that_equal_their_defaults(old, new, changes):
    report = plan_shape_file_changes(read(HEAD + old), read(HEAD + new))

    assert [line.strip() for line in describe_node_changes(report)][1:] == changes
    assert report.changed == bool(changes)


@pytest.mark.parametrize(
    ("text", "minutes"), [("", 10), ('verify = ["a", "b"]', 70), ("ready.port = 80", 15)]
)
def test_the_timeout_of_up_with_the_once_flag_is_longer_for_groups_with_startup_checks(
    text, minutes
):
    assert default_startup_timeout(read(HEAD + text).loaded.shape) == timedelta(minutes=minutes)


def test_the_json_schema_has_a_distinct_description_for_each_readiness_and_stop_timeout_setting(
    capsys,
):
    main(["schema"])

    tables = json.loads(capsys.readouterr().out)["$defs"]
    short = [tables["Group"]["properties"][key] for key in ("ready", "stop_time", "verify_time")]
    ready = tables["ReadyCheck"]["properties"].values()
    assert len({key["description"] for key in (*short, *ready)}) == 12


@pytest.mark.parametrize(
    ("boot", "words"),
    [
        ({"ready": ReadyCheck()}, "found none"),
        ({"ready": ReadyCheck(80, "true")}, "found port and command"),
        ({"ready": ReadyCheck(65536)}, "from 1 to 65535"),
        ({"ready": ReadyCheck(80, failures=0)}, "at least 1"),
        ({"ready": ReadyCheck(80, every=0)}, "ready.every must be a duration above 0"),
        ({"ready": ReadyCheck(output="a", every=1)}, "cannot repeat"),
        ({"ready": ReadyCheck(output="a\n")}, "line break"),
        ({"ready": ReadyCheck(command="a\0")}, "NUL"),
        ({"ready": ReadyCheck(command=" ")}, "blank"),
        ({"stop_time": -1}, "from 0 to 7 days"),
        ({"verify_time": timedelta(days=8)}, "at most 7 days"),
        *(({"stop_time": odd}, "number of seconds") for odd in ("10s", True, float("nan"), 1e30)),
    ],
)
def test_invalid_ready_settings_are_refused_in_python_specs(boot, words):
    with pytest.raises(ShapeError, match=words):
        shape_of(**boot)


def test_the_python_api_accepts_a_nodes_stop_timeout_as_plain_seconds():
    assert shape_of(stop_time=0.5) == shape_of(stop_time=timedelta(milliseconds=500))


def test_only_non_default_stop_and_readiness_settings_change_a_provider_calls_checksum():
    boots = {}, {"stop_time": 10}, {"stop_time": 0}, {"verify_time": 1}, {"ready": ReadyCheck(1)}

    plain, *sums = (effect_checksum(cluster(shape_of(**boot)).drive()[0]).sum for boot in boots)

    assert [each == plain for each in sums] == [True, False, False, False]


def test_a_password_in_a_readiness_check_command_is_recognised_as_a_secret():
    boot = BootSpec(ready=ReadyCheck(command="ask --password tomato-3-and-more"))

    assert literal_secrets(boot) == ("tomato-3-and-more",)
