"""An unexpected error ends a foreground `up`, but not the jobs that can finish without it."""

import pytest

from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.interfaces.cli.exit_codes import LEFT_OR_DIED
from cluster_reconciler.actors.runs.manager.supervisor import Supervisor
from tests.kits.control.fixtures import user
from tests.kits.waiting import until

__all__ = ["user"]
pytestmark = pytest.mark.process

COMMAND = "echo began >>{0}/starts; until test -e {0}/go; do sleep 0.05; done"


def fail_once_started(user, patch, part, method, error):
    sound = getattr(part, method)

    def fail(*given):
        if (user.folder / "starts").exists():
            raise error
        return sound(*given)

    patch.setattr(part, method, fail)


def write_group(user, restart, top=""):
    group = f"restart = '{restart}'\ncommand = '{COMMAND.format(user.folder)}'"
    (user.folder / "cluster.toml").write_text(f"{top}\n[groups.w]\n{group}")


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
@pytest.mark.parametrize(
    "fault",
    [
        (Supervisor, "_end_if_timed_out", ZeroDivisionError()),
        (Driver, "handle", SystemExit()),
    ],
    ids=["in the supervisor", "the driver dies"],
)
def test_a_job_survives_an_error_and_the_next_up_gets_its_result(user, fault):
    write_group(user, "never")
    with pytest.MonkeyPatch.context() as patch:
        fail_once_started(user, patch, *fault)
        said = user("up", LEFT_OR_DIED)
    assert "leaves the nodes for the next one" in said
    assert user.processes()

    (user.folder / "go").touch()

    assert "succeeded" in user("up")
    assert (user.folder / "starts").read_text() == "began\n"


@pytest.mark.parametrize(("restart", "top"), [("always", ""), ("never", "unattended = '1h'")])
def test_an_error_still_stops_nodes_that_do_not_finish_unattended(user, monkeypatch, restart, top):
    write_group(user, restart, top)
    fail_once_started(user, monkeypatch, Supervisor, "_end_if_timed_out", ZeroDivisionError())
    assert "stopping all nodes" in user("up", LEFT_OR_DIED)
    until(lambda: not user.processes())
