"""Each way to start meets each state of the last run, with real folders and real jobs.

The run has two tasks.  Task 1 succeeds at once, and task 2 when the file `go` exists.
"""

from contextlib import suppress
from pathlib import Path

import pytest

from cluster_reconciler import Cluster, RequestRefused, RunFailed, RunLocked, up
from cluster_reconciler.actors.interfaces.cli import exit_codes
from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.actors.runs.control.run_dir.archive import ended_runs
from cluster_reconciler.actors.runs.control.run_dir.folder import active_run_folders
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers import state_dir
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.process

FILE = "cluster.toml"


def ran():
    return "".join(sorted(Path("ran").read_text().split()))


def bring_about(situation):
    """Start the last run, and leave it in this situation."""
    here = Path.cwd()
    unattended = 'unattended = "0s"' if situation == "cut off" else ""
    command = f"echo $x >>{here}/ran; until [ $x = 1 ] || [ -e {here}/go ]; do sleep 0.05; done"
    Path(FILE).write_text(
        f'name = "job"\n{unattended}\n[groups.t]\ncommand = "{command}"\n'
        'matrix.x = [1, 2]\nrestart = "never"\n'
    )
    cluster = Cluster.from_file(FILE, serve=True)
    until(lambda: any(node.result for node in cluster.status().nodes) and ran() == "12")
    if situation in {"left", "cut off", "ending"}:
        cluster.close(drain=False)
    if situation == "ending":
        active_run_folders()[0].mark_ending()
    if situation in {"done", "unreported", "up"}:
        Path("go").touch()
        cluster.wait_finished(DEADLINE_S)
    if situation in {"done", "unreported"}:
        cluster.close()
    if situation == "unreported":
        next(iter(ended_runs())).mark_results_unseen()
    return cluster


def foreground(resume):
    return main(["up", *["--resume"] * resume]) != exit_codes.INVALID


def detached(resume):
    if main(["up", "-d", *["--resume"] * resume]) == exit_codes.INVALID:
        return False
    main(["wait"])
    return True


def function(resume):
    try:
        with suppress(RunFailed):
            up(resume=resume).wait(DEADLINE_S)
    except RequestRefused:
        return False
    return True


def served_file(resume):
    try:
        with Cluster.from_file(FILE, serve=True, resume=resume) as cluster:
            cluster.wait_finished(DEADLINE_S)
    except RunLocked:
        return False
    return True


WAYS = foreground, detached, function, served_file
REFUSED = None
EXPECTED = {
    # The last run, and `resume`: the tasks that have run in the end, for each of WAYS.
    ("done", True): ("12", "12", "12", "12"),
    ("unreported", False): ("12", "12", REFUSED, "1122"),
    ("up", False): (REFUSED, "12", "12", REFUSED),
    ("up", True): (REFUSED, REFUSED, "12", REFUSED),
    ("left", False): ("12", "12", "12", "12"),
    ("cut off", True): ("122", "122", "122", "122"),
    ("ending", False): ("1122", "1122", "1122", "1122"),
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(("situation", "resume"), EXPECTED)
def test_a_start_repeats_only_the_expected_tasks_of_the_last_run(user, situation, resume, way):
    with bring_about(situation):
        if situation == "cut off":
            until(lambda: not user.processes())
        Path("go").touch()

        has_started = way(resume)

    assert (ran() if has_started else REFUSED) == EXPECTED[situation, resume][WAYS.index(way)]


def test_resuming_shows_finished_results_even_if_there_is_no_state_directory(user, monkeypatch):
    # given a run that has ended, with its records beside its outputs
    Path(FILE).write_text(
        f'[groups.t]\ncommand = "echo 1 | tee out >>{Path.cwd()}/ran"\n'
        'restart = "never"\noutputs = ["out"]\n'
    )
    assert main(["up"]) == exit_codes.DONE

    # when the user has no home directory, as in a container with an unknown user id
    def homeless(path):
        raise ProviderError("there is no home directory")

    with monkeypatch.context() as patch:
        patch.delenv("XDG_STATE_HOME")
        patch.setattr(state_dir, "expand_home", homeless)
        codes = main(["up", "--resume"]), main(["up", "--resume", "--keep"])

    # then the records are enough to answer, but not to start a cluster
    assert codes == (exit_codes.DONE, exit_codes.INVALID)
    assert ran() == "1"
