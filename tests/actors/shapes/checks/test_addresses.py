"""`address:NODE` in shape files and in plans."""

import pytest

from cluster_reconciler.actors.shapes.comparison import node_lines, plan_report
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


def test_a_named_node_is_no_secret():
    assert warned(FILE) == []


@pytest.mark.parametrize(
    ("node", "why"), [("sheduler-0", "no group sheduler"), ("scheduler-1", "only scheduler-0")]
)
def test_an_unknown_node_has_its_line_and_the_nearest_name(node, why):
    [fault] = read(FILE.replace("scheduler-0", node)).faults
    assert (fault.line, fault.nearest) == (7, "address:scheduler-0")
    assert why in str(fault)


def test_a_wrong_count_is_the_only_fault():
    assert len(told(FILE.replace("count = 1", 'count = "one"'))) == 1


def test_a_circle_is_told_with_the_way_round():
    [fault] = read(FILE.replace('"serve"', '"serve"\nenv.W = "address:worker-1"')).faults
    assert (fault.line, fault.found) == (8, "the circle worker-1 -> scheduler-0 -> worker-1")


@pytest.mark.parametrize(
    "value", ["address:scheduler", "address: scheduler-0", "tcp://address:scheduler-0:8786"]
)
def test_what_nearly_names_a_node_gets_a_warning(value):
    [text] = warned(FILE.replace('TOKEN_SERVER = "address:scheduler-0', f'S = "{value}'))
    assert text.endswith('the whole value must be "address:scheduler-0"')


def test_a_street_gets_none():
    assert warned(FILE.replace(" }", ', TO = "address: 1 Main St" }')) == []


def test_a_plan_has_the_order_of_the_start():
    report = plan_report(None, read(FILE))
    assert [*node_lines(report)][-1] == "    started after scheduler-0"
    made = [wave["steps"][-1]["nodes"] for wave in report.waves]
    assert made == [["scheduler-0"], ["worker-0", "worker-1"]]


def test_a_plan_says_which_kept_nodes_may_be_restarted():
    old = FILE + '[groups.c]\ncount = 1\ncommand = "ask"\nenv.W = "address:worker-1"\n'
    assert "restarts" not in str([*node_lines(plan_report(read(old), read(old)))])
    assert [*node_lines(plan_report(read(old), read(old.replace("serve", "serve 2"))))][2:] == [
        "= worker-0..worker-1: kept",
        "    group worker restarts if scheduler-0 gets another address",
        "= c-0: kept",
        "    group c restarts if worker-1 gets another address",
    ]


def test_nodes_elsewhere_need_the_address_of_this_machine():
    text = FILE + 'provider = "lab"\n[providers.lab]\nkind = "ssh"\nhosts = ["a", "b"]\n'
    [warning] = warned(text)
    assert 'set address = "HOST" in [providers.process]' in warning
    assert warned(text + '[providers.process]\naddress = "here.test"\n') == []


@pytest.mark.process
def test_real_nodes_get_the_address_of_their_provider(tmp_path, up):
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
def test_an_address_with_a_port_is_checked_and_keeps_it_in_advice(value, text):
    loading = read(f'[groups.db]\n[groups.w]\nenv.DB = "{value}"')

    [found] = loading.faults + loading.cautions
    assert text in str(found)


@pytest.mark.parametrize("value", ["address:db-0:5432", "address:eu-west-1:99999"])
def test_an_address_with_a_port_that_names_no_group_is_text(value):
    loading = read(f'[groups.w]\nenv.V = "{value}"')

    [notice] = loading.cautions
    assert notice.is_notice and "stays as it is" in notice.text
    assert loading.loaded.shape.groups[0].boot.env == {"V": value}
    assert loading.loaded.shape.references() == {}


def test_the_notice_about_such_a_text_has_the_nearest_node():
    [notice] = read('[groups.server]\n[groups.w]\nenv.V = "address:sever-0:80"').cautions

    assert 'did you mean "address:server-0:80"?' in notice.text


@pytest.mark.process
def test_a_real_node_gets_such_a_text_beside_an_address(tmp_path, up):
    text = FILE.replace('"serve"', '"exec sleep 600"').replace(" }", ', A = "address:db-0:1" }')
    command = '"echo $A and $TOKEN_SERVER.; exec sleep 600"'
    (tmp_path / "f.toml").write_text(text.replace('"work"', command))

    up("f.toml", "--logs").wait_for("address:db-0:1 and 127.0.0.1.")
