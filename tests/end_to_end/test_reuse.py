"""`reuse` at the stand-ins of clouds, on a plug-in and on SSH hosts, through the command line."""

import json
import signal

import pytest

from cluster_reconciler.executors.node.keeper.life import LIFE_FILE
from tests.kits.clouds.ec2_kit import project_at_ec2
from tests.kits.clouds.shutdown_timers import expire_timers
from tests.kits.clouds.vast_kit import project_at_vast
from tests.kits.control.customer import shop
from tests.kits.control.fixtures import user
from tests.kits.exec_kit import User
from tests.kits.process.process_kit import paths_under
from tests.kits.reuse_kit import GRID, assert_took_turns, write_code
from tests.kits.ssh.hosts import Lab
from tests.kits.waiting import DEADLINE_S, until

__all__ = ["shop", "user"]

pytestmark = pytest.mark.timeout(300)
IMAGE, BUDGET = "image = 'pytorch/pytorch'\n", "budget = { total = 5.00 }"
TWO = f"{IMAGE}count = 2\nparallel = 1\nreuse = true\nrestart = 'on-failure'\noutputs = ['model']\n"
FIRST_WAITS = """command = '''echo $CLUSTER_RECONCILER_NODE >>model; echo began
test $CLUSTER_RECONCILER_INDEX = 1 || until test -e /run/go; do sleep 0.1; done'''
"""


@pytest.fixture
def project(tmp_path):
    with project_at_vast(tmp_path, speed=20, load=0.1, lag=0.1) as project:
        project.fake.rack.pauses_uptime = True
        yield project


def models(project):
    return [path.read_text() for path in sorted(project.folder.glob("outputs/worker-*/model"))]


def first_task(project, top=BUDGET):
    """The machine on which it runs."""
    project.write(TWO + FIRST_WAITS, top, "lost_after = '2s'")
    project.up()
    project.until(lambda: "| began" in project.said(), "the first task runs")
    return project.fake.running()[0]


def end_task_and_stop(machine):
    """Let the first task end, and advance the machine's timer until the machine stops itself."""
    machine.box.run("touch /run/go")
    search = f"""grep -rls '"cause"' --include {LIFE_FILE} ~ | grep /task-"""
    until(lambda: machine.box.run(search, check=False), "the keeper records the task's end")
    expire_timers([machine.box], lambda: machine.status == "exited", within=5)


@pytest.mark.server
def test_tasks_reuse_vast_machines_without_seeing_each_others_files(project):
    write_code(project.folder)
    project.write(IMAGE + GRID, BUDGET)

    code, said = project.run("up", "--logs")

    assert code == 0, said
    assert_took_turns(project.folder, said, "worker")
    assert (len(project.fake.rentals), project.fake.existing()) == (2, [])
    rows = json.loads(project.run("results", "--json")[1])["rows"]
    assert [row["score"] for row in rows] == [1, 2, 1, 2]
    assert 0 < sum(row["cost"] for row in rows) < project.fake.cost()


@pytest.mark.server
def test_tasks_reuse_their_machines_on_ssh_hosts(tmp_path, monkeypatch):
    (folder := tmp_path / "project").mkdir()
    monkeypatch.chdir(folder)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    with Lab(tmp_path / "lab") as lab:
        write_code(folder)
        table = f"hosts = ['{(host := lab.host()).name}']\nssh_config = '{lab.config}'\nslots = 2"
        text = f"name = 'grid'\n[providers.ssh]\n{table}\n[groups.trial]\nprovider = 'ssh'\n{GRID}"
        (folder / "cluster.toml").write_text(text)

        done = User(folder)("up --logs")

        assert_took_turns(folder, done.out + done.said, "trial")
        assert host.places() == []


@pytest.mark.process
def test_tasks_reuse_the_machines_of_a_plug_in_provider(user, shop):
    (folder := user.folder / "code").mkdir()
    write_code(folder)
    (folder / "cluster.toml").touch()
    shop.write(GRID.replace("copy = '.'", "copy = 'code'"))
    file = user.folder / "cluster.toml"
    file.write_text(file.read_text().replace("count = 2\n", ""))

    said = user("up --logs --yes")

    assert_took_turns(user.folder, said, "w")
    assert (shop.orders, shop.machines) == (2, 0)


@pytest.mark.server
@pytest.mark.proof
def test_tasks_reuse_ec2_instances(tmp_path):
    with project_at_ec2(tmp_path) as project:
        write_code(project.folder)
        project.write(f"name = 'train'\n{BUDGET}\n[groups.worker]\n{GRID}")

        code, said = project.run("up", "--logs")

        assert code == 0, said
        assert_took_turns(project.folder, said, "worker")
        assert (len(project.cloud.instances), project.cloud.billing()) == (2, [])


@pytest.mark.server
@pytest.mark.proof
def test_a_new_reconciler_fetches_outputs_from_a_stopped_machine_and_runs_the_remaining_task(
    project,
):
    machine = first_task(project, f"unattended = 'finish'\n{BUDGET}")
    project.kill()
    end_task_and_stop(machine)

    code, said = project.run("up", "--logs")

    assert code == 0, said
    assert (models(project), project.fake.existing()) == (["worker-0\n", "worker-1\n"], [])
    assert "worker-0 | began" not in said, said


@pytest.mark.server
def test_a_reconciler_resumed_after_sigstop_fetches_outputs_from_a_machine_that_stopped_meanwhile(
    project,
):
    machine = first_task(project, f"unattended = 'finish'\n{BUDGET}")
    project.process.send_signal(signal.SIGSTOP)
    end_task_and_stop(machine)

    project.process.send_signal(signal.SIGCONT)

    assert project.process.wait(DEADLINE_S) == 0
    assert (models(project), project.fake.existing()) == (["worker-0\n", "worker-1\n"], [])
    assert project.said().count("| began") == 2


@pytest.mark.server
def test_down_command_fetches_the_outputs_of_a_running_task_before_destroying_its_machine(project):
    first_task(project)
    assert project.run("exec", "worker-0", "--", "cat", "model") == (0, "worker-0\n")

    project.run("down")

    assert (models(project), project.fake.existing()) == (["worker-0\n"], [])


def lose_state_file(project):
    project.kill()
    paths_under(project.folder.parent / "state", "store.json")[0].unlink()


@pytest.mark.server
@pytest.mark.parametrize(
    "keys",
    [pytest.param(TWO.replace("reuse = true", "")), TWO],
    ids=["own machine", "pool"],
)
def test_down_command_without_the_state_file_still_fetches_the_outputs(project, keys):
    project.write(keys + FIRST_WAITS, f"unattended = 'finish'\n{BUDGET}")
    project.up()
    project.until(lambda: "| began" in project.said(), "the first task runs")
    lose_state_file(project)

    project.run("down")

    assert (models(project), project.fake.existing()) == (["worker-0\n"], [])
    assert notes(project) == []


def notes(project):
    return paths_under(project.folder.parent / "state", "turn-*")


@pytest.mark.server
def test_no_task_runs_twice_after_the_state_file_is_lost(project):
    began = "echo $CLUSTER_RECONCILER_NODE | tee -a model"
    waits = "test $CLUSTER_RECONCILER_INDEX != 1 || until test -e /run/go; do sleep 0.1; done"
    keys = f"{TWO.replace('count = 2', 'count = 3')}command = '{began}; {waits}'"
    project.write(keys, f"unattended = '10m'\n{BUDGET}")
    project.up()
    project.until(lambda: "| worker-1" in project.said(), "the second task runs")
    project.until(lambda: "worker-1" in project.run("logs")[1], "the events are written")
    lose_state_file(project)
    project.fake.running()[0].box.run("touch /run/go")

    code, said = project.run("up", "--logs")

    assert (code, "| worker-0" in said) == (0, False), said
    assert models(project) == ["worker-0\n", "worker-1\n", "worker-2\n"]
    assert len([*project.folder.glob("outputs/[!.]*/")]) == 3
    assert (project.fake.existing(), notes(project)) == ([], [])


@pytest.mark.server
def test_a_task_does_not_wait_long_for_an_idle_machine_that_has_gone_silent(project):
    keys = f"{TWO}retries = 0\nidle_timeout = '10m'\ncommand = 'echo done >model'"
    project.write(keys, BUDGET, "lost_after = '2s'")
    project.run("up", "-d", "--keep")
    try:
        project.run("wait")
        project.fake._remove(project.fake.running()[0])  # It stays in the listing.

        project.run("restart", "worker-1")

        assert project.run("wait")[0] == 0
    finally:
        project.run("down")
    assert (len(project.fake.rentals), project.fake.existing()) == (2, [])


@pytest.mark.server
def test_a_machine_is_not_reused_after_a_task_changes_a_file_made_by_setup(project):
    project.write(
        f"{TWO}setup = 'echo 0 >state'\ncommand = 'cp state model; echo 1 >state'", BUDGET
    )

    code, said = project.run("up")

    assert code == 0, said
    assert "takes no further task: cannot reset the machine: the task has changed state" in said
    assert (models(project), len(project.fake.rentals)) == (["0\n", "0\n"], 2)
    assert project.fake.existing() == []


@pytest.mark.server
def test_an_open_matrix_is_priced_for_all_its_machines_before_it_has_a_row(project):
    keys = f"{IMAGE}open_matrix = true\nidle_timeout = '1s'\nrestart = 'never'\ncommand = 'true'\n"

    project.write(keys, BUDGET)
    code, said = project.run("up")
    assert code == 2 and "set `parallel` to the maximum number" in said, said

    project.write(f"{keys}parallel = 2", BUDGET)
    code, said = project.run("up")
    assert code == 0 and "rents 2 machines" in said and not project.fake.rentals, said


@pytest.mark.server
def test_each_task_of_a_reused_machine_gets_only_its_own_input_even_after_a_final_failure(project):
    for code in "370":
        (project.folder / f"shard-{code}").write_text(code)
    keys = """matrix = { code = [3, 7, 0] }
task_inputs = { '.call.pyz' = 'shard-$code' }
final_exit_codes = [3, 7]
command = 'cat .call* >>model; exit $code'
"""
    project.write(TWO.replace("count = 2\n", keys), BUDGET)

    _, said = project.run("up")

    assert models(project) == ["3", "7", "0"], said
    assert (len(project.fake.rentals), project.fake.existing()) == (1, [])
