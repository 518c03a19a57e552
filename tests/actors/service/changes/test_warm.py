"""When an `up` on kept machines repeats the setup, and what is told of a pool."""

from datetime import UTC, datetime, timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.control.api.costs import warm_text
from cluster_reconciler.actors.control.api.jobs import why_unsuccessful, with_counts
from cluster_reconciler.actors.control.api.reports import NodeView, RunInfo, RunStatus, SpendView
from cluster_reconciler.actors.service.changes.warm import why_set_up
from cluster_reconciler.actors.service.notify.alerts import Alerts

NOW = datetime(2030, 1, 1, tzinfo=UTC)
RUN = RunInfo("train", "1", "", "running", 1, spend=SpendView(0.1, 0.6, 1))
DONE = NodeView("w-0", "w", "vast", "succeeded", is_job=True, result="succeeded")
IDLE = NodeView("w.pool-0", "w.pool", "vast", "running", is_pool=True, wait_kind="pool")
IDLE = replace(IDLE, until=NOW + timedelta(minutes=10))
WARM = RunStatus(RUN, NOW, nodes=(DONE, IDLE), finished=True, ends_with_jobs=True, is_warm=True)


@pytest.mark.parametrize(
    ("setup", "edited", "is_repeated"),
    [
        ("make", "", False),
        ("pip install -r requirements.txt", "train.py conf/a.yaml", False),
        ("python3 -m venv env && env/bin/pip install torch; curl -O $URL", "train.py", False),
        ("pip install -r requirements.txt", "requirements.txt", True),
        ("pip install -r local.txt", "lib/model.py", True),
        ("pip install -r local.txt", "train.py", False),
        ("pip install torch", "pyproject.toml", True),
        ("pip install torch", "kernel.cu", True),
        ("pip install .", "train.py", True),
        ("pip install '.[dev]'", "lib/model.py", True),
        ('pip install "$PWD"', "train.py", True),
        ("pip install ./lib", "lib/model.py", True),
        ("pip install torch && make", "train.py", True),
        ("pip install torch & make", "train.py", True),
        ("python prepare.py", "lib/model.py", True),
        ("curl -d @a.json $URL", "a.json", True),
    ],
)
def test_a_setup_is_repeated_unless_it_cannot_have_read_the_edited_files(
    tmp_path, setup, edited, is_repeated
):
    (tmp_path / "requirements.txt").write_text("torch==2.5\n")
    (tmp_path / "local.txt").write_text("numpy\n./lib\n")

    assert bool(why_set_up(setup, str(tmp_path), edited.split())) == is_repeated


def test_an_idle_machine_is_told_with_its_time_and_price():
    assert warm_text(WARM, "`down`") == (
        "1 machine stays for 10m for the next `up`, at $0.60 per hour ($0.10 in all); "
        "`down` ends it"
    )
    assert with_counts(RUN, WARM.nodes).spare == 1


def test_the_end_of_the_jobs_is_notified_while_the_machine_waits():
    assert [alert.event for alert in Alerts().of_kept(WARM)] == ["succeeded"]


def test_jobs_that_are_skipped_for_a_failed_setup_are_no_success():
    skipped = replace(DONE, state="skipped", result="skipped")
    status = RunStatus(RUN, NOW, nodes=(skipped,), finished=True, failure="w.pool-0: no pip")

    assert [alert.event for alert in Alerts().of_end(status, None)] == ["failed"]
    assert why_unsuccessful(status) == "1 of 1 job could not run: w.pool-0: no pip"
