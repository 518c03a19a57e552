"""`address:NODE` in shape files and in plans."""

import pytest

from cluster_reconciler.actors.runs.shape_files.comparison import (
    describe_node_changes,
    plan_shape_file_changes,
)
from tests.kits.cli.process_kit import up
from tests.kits.cli.shape_file_kit import read, told

__all__ = ["up"]

FILE = """\
[groups.scheduler]
count = 1
command = "serve"
[groups.worker]
count = 2
command = "work"
env = { TOKEN_SERVER = "address:scheduler-0" }
"""


def warned(text):
    assert told(text) == []
    return [caution.text for caution in read(text).cautions]


def test_validation_does_not_mistake_a_reference_to_a_nodes_address_for_a_secret():
    assert warned(FILE) == []


@pytest.mark.parametrize(
    ("node", "why"), [("sheduler-0", "no group sheduler"), ("scheduler-1", "only scheduler-0")]
)
def test_an_address_of_an_unknown_node_is_reported_with_its_line_and_a_suggestion(node, why):
    [fault] = read(FILE.replace("scheduler-0", node)).faults
    assert (fault.line, fault.nearest) == (7, "address:scheduler-0")
    assert why in str(fault)


def test_an_invalid_group_count_causes_no_second_error_about_references_to_the_groups_addresses():
    assert len(told(FILE.replace("count = 1", 'count = "one"'))) == 1


def test_the_error_for_circular_address_references_lists_the_nodes_in_the_cycle():
    [fault] = read(FILE.replace('"serve"', '"serve"\nenv.W = "address:worker-1"')).faults
    assert (fault.line, fault.found) == (8, "the cycle worker-1 -> scheduler-0 -> worker-1")


@pytest.mark.parametrize(
    "value", ["address:scheduler", "address: scheduler-0", "tcp://address:scheduler-0:8786"]
)
def test_a_malformed_reference_to_a_nodes_address_gets_a_warning(value):
    [text] = warned(FILE.replace('TOKEN_SERVER = "address:scheduler-0', f'S = "{value}'))
    assert text.endswith('the whole value must be "address:scheduler-0"')


def test_a_street_address_is_not_mistaken_for_a_reference_to_a_nodes_address():
    assert warned(FILE.replace(" }", ', TO = "address: 1 Main St" }')) == []


def test_plan_command_shows_a_node_starting_after_the_node_whose_address_it_uses():
    report = plan_shape_file_changes(None, read(FILE))
    assert [*describe_node_changes(report)][-1] == "    started after scheduler-0"
    made = [wave["steps"][-1]["nodes"] for wave in report.waves]
    assert made == [["scheduler-0"], ["worker-0", "worker-1"]]


def test_plan_command_warns_that_unchanged_nodes_may_restart_if_they_use_a_replaced_nodes_address():
    old = FILE + '[groups.c]\ncount = 1\ncommand = "ask"\nenv.W = "address:worker-1"\n'
    assert "restarts" not in str(
        [*describe_node_changes(plan_shape_file_changes(read(old), read(old)))]
    )
    assert [
        *describe_node_changes(
            plan_shape_file_changes(read(old), read(old.replace("serve", "serve 2")))
        )
    ][2:] == [
        "= worker-0..worker-1: kept",
        "    group worker restarts if scheduler-0 gets another address",
        "= c-0: kept",
        "    group c restarts if worker-1 gets another address",
    ]


def test_validation_warns_when_remote_nodes_must_reach_a_local_node_that_has_no_configured_address():
    text = FILE + 'provider = "lab"\n[providers.lab]\nkind = "ssh"\nhosts = ["a", "b"]\n'
    [warning] = warned(text)
    assert 'set address = "HOST" in [providers.process]' in warning
    assert warned(text + '[providers.process]\naddress = "here.test"\n') == []


@pytest.mark.process
def test_local_nodes_receive_the_address_configured_for_their_provider(tmp_path, up):
    command = '"echo $TOKEN_SERVER and $CLUSTER_RECONCILER_ADDRESS.; exec sleep 600"'
    text = FILE.replace('"serve"', command).replace('"work"', command)
    (tmp_path / "f.toml").write_text(text + '[providers.process]\naddress = "here.test"\n')
    up("f.toml", "--logs").wait_for("here.test and here.test.")


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ("address:db-0:65536", "expected a port from 1 to 65535"),
        ("address:db-1:80", 'did you mean "address:db-0:80"?'),
        ("address:db:80", 'the whole value must be "address:db-0:80"'),
    ],
)
def test_validation_explains_mistakes_in_a_node_address_reference_that_includes_a_port(value, text):
    loading = read(f'[groups.db]\n[groups.w]\nenv.DB = "{value}"')

    [found] = loading.faults + loading.cautions
    assert text in str(found)


@pytest.mark.parametrize("value", ["address:db-0:5432", "address:eu-west-1:99999"])
def test_a_reference_to_the_address_and_port_of_an_unknown_group_is_kept_as_plain_text(value):
    loading = read(f'[groups.w]\nenv.V = "{value}"')

    [notice] = loading.cautions
    assert notice.is_notice and "stays as it is" in notice.text
    assert loading.loaded.shape.groups[0].boot.env == {"V": value}
    assert loading.loaded.shape.references() == {}


def test_validation_suggests_the_closest_node_name_for_a_misspelled_address_reference():
    [notice] = read('[groups.server]\n[groups.w]\nenv.V = "address:sever-0:80"').cautions

    assert 'did you mean "address:server-0:80"?' in notice.text


@pytest.mark.process
def test_node_address_placeholders_in_env_variables_are_filled_in_only_for_groups_that_exist(
    tmp_path, up
):
    text = FILE.replace('"serve"', '"exec sleep 600"').replace(" }", ', A = "address:db-0:1" }')
    command = '"echo $A and $TOKEN_SERVER.; exec sleep 600"'
    (tmp_path / "f.toml").write_text(text.replace('"work"', command))

    up("f.toml", "--logs").wait_for("address:db-0:1 and 127.0.0.1.")
