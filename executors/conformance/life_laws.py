"""Conformance tests (laws) for `RunsLives`.  A failure shows the law's docstring."""

from datetime import timedelta
from pathlib import Path
from tempfile import TemporaryDirectory

from msgspec.structs import replace

from cluster_reconciler.executors.conformance.subject import require
from cluster_reconciler.executors.conformance.trial import STAY, Trial
from cluster_reconciler.executors.provider import LeaseState
from cluster_reconciler.messages import EndCause, Lifecycle, LifeSpec
from cluster_reconciler.messages.lives import ANY_LIFE

FIRST = LifeSpec(1)


def law_the_end_of_a_life_keeps_the_machine(trial: Trial) -> None:
    """A job's exit must be reported as CommandEnded, or the job loses its machine and files."""
    lease = trial.machine_for_lives("exit $LAW_CODE")
    for number, code in ((1, 3), (2, 0)):
        end = trial.run_life(lease, number, {"LAW_CODE": str(code)})
        require(
            (end.life, end.cause, end.exit_code) == (number, EndCause.EXIT, code),
            f"life {number} has exited with {code}, but its end is reported as {end}",
        )
        require(not trial.nodes[-1].losses, "the end of a life is also reported by context.lost")
    require(trial.listed(lease).state is LeaseState.LIVE, "its machine is listed as DEAD")


def law_no_life_runs_twice(trial: Trial) -> None:
    """A repeated start request, as after a reconciler crash, must not run the command again."""
    lease = trial.machine_for_lives("exit $LAW_CODE")
    first = trial.run_life(lease, 1, {"LAW_CODE": "3"})
    for asked in ("the same object", "a new object"):
        if asked == "a new object":
            trial.take_over(lease)
            trial.entries(lease.identity)  # A reconciler begins with a listing.
        end = trial.run_life(lease, 1, {"LAW_CODE": "4"})
        require(end.exit_code != 4, f"{asked} has run life 1 again")
        require(
            (end.life, end.cause, end.exit_code) == (first.life, first.cause, first.exit_code),
            f"life 1 has ended as {first}, but {asked} now reports {end}",
        )


def law_a_running_life_is_taken_over(trial: Trial) -> None:
    """A running job must keep running, and not start twice, when the reconciler restarts."""
    trial.need_lasting_nodes()
    lease = trial.machine_for_lives(f'printf "got %s\\n" "$LAW_TEXT"; {STAY}')
    trial.joined(trial.start(lease, {"LAW_TEXT": "first"}, life=FIRST))
    trial.take_over(lease)
    trial.entries(lease.identity)  # A reconciler begins with a listing.
    trial.joined(node := trial.start(lease, {"LAW_TEXT": "second"}, life=FIRST))
    trial.subject.sleep(trial.subject.quiet_time)
    require(not node.printed("got second"), "the command was started again")
    require(not node.ends(), f"the life has ended at the takeover: {node}")


def law_files_stay_between_lives(trial: Trial) -> None:
    """Files must survive between commands on a machine, or setup and checkpoints are lost."""
    lease = trial.machine_for_lives("echo kept > law-file")
    trial.run_life(lease, 1)
    end = trial.run_life(lease.running("test -f law-file"), 3)
    require(end.is_success, f"life 3 does not find the file that life 1 has written: {end}")


def law_a_life_gets_its_variables(trial: Trial) -> None:
    """A command must get life.variables, such as its rank, unless its env overrides them."""
    lease = trial.machine_for_lives(f'printf "got %s\\n" "$LAW_RANK" "$LAW_TEXT"; {STAY}')
    life = replace(FIRST, variables={"LAW_RANK": "7", "LAW_TEXT": "of the life"})
    node = trial.start(lease, {"LAW_TEXT": "own"}, life=life)
    trial.until(lambda: len(node.printed("got")) >= 2, "not both of two lines have arrived")
    got = node.printed("got")
    require(got == ["got 7", "got own"], f"expected 7 of the life and own of env, found {got}")


def law_a_stopped_life_never_starts(trial: Trial) -> None:
    """A start request that arrives after the matching stop request must not run the command."""
    lease = trial.machine_for_lives("exit 0")
    trial.endpoint(lease)
    trial.stop(lease, 2)
    end = trial.run_life(lease, 2)
    require(end.cause is not EndCause.EXIT, "life 2 has run after stop_command was called for it")
    end = trial.run_life(lease, 3)
    require(end.is_success, f"life 3 was not stopped, but has not run: {end}")


def law_another_command_is_outdated(trial: Trial) -> None:
    """Reconnecting to a command must report OUTDATED if the machine last ran a different one."""
    lease = trial.machine_for_lives("exit 0")
    end = trial.run_life(lease, ANY_LIFE)
    require(end.cause is EndCause.OUTDATED, f"there is no life to attach to, but it reports {end}")
    trial.run_life(lease, 2)
    end = trial.run_life(lease.running("exit 5"), 1)
    require(
        (end.cause, end.life) == (EndCause.OUTDATED, 2),
        f"life 2 had another command, so expected OUTDATED with that number, found {end}",
    )


def law_a_life_ends_at_its_time_limit(trial: Trial) -> None:
    """The machine must enforce the time limit, because a job may hang while no reconciler runs."""
    lease = trial.machine_for_lives(STAY, Lifecycle(time_limit=timedelta(milliseconds=200)))
    end = trial.run_life(lease, 1)
    require(end.cause is EndCause.TIME_LIMIT, f"expected the cause TIME_LIMIT, found {end}")


def law_a_stopped_life_is_no_success(trial: Trial) -> None:
    """A stopped command must not count as a success, even if it exits with 0 on SIGTERM."""
    lease = trial.machine_for_lives(f"trap 'exit 0' TERM; echo started; {STAY} & wait")
    trial.require_stopped(lease)


def law_a_stop_ends_every_process(trial: Trial) -> None:
    """stop_command must end all child processes, or they keep holding ports and GPUs."""
    lease = trial.machine_for_lives(trial.child_command())
    trial.line_of(trial.start(lease, life=FIRST), "started")
    trial.need_visible_child()
    trial.stop(lease, 1)
    require(not trial.child_runs(), "a child of the command runs after stop_command has returned")


def law_inputs_are_there_before_the_first_life(trial: Trial) -> None:
    """Input files must be on the machine before its command starts, and the originals kept."""
    trial.need_option("inputs")
    with TemporaryDirectory(prefix=trial.word, ignore_cleanup_errors=True) as folder:
        (file := Path(folder, "rows")).write_text("law")
        inputs = {"data": folder, "models/base": str(file)}
        command = '[ "$(cat data/rows models/base)" = lawlaw ]'
        lease = trial.machine_for_lives(command, Lifecycle("never", inputs=inputs))
        end = trial.end_of(trial.start(lease, life=LifeSpec(1, named_inputs=inputs)))
        trial.stop(lease, 1)
        require(end.is_success, f"the command has not found its inputs: {end}")
        require(file.exists(), "the source of an input was moved or removed")
