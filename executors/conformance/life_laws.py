"""Conformance tests (laws) for `RunsLives`.  A failure shows the law's docstring."""

from datetime import timedelta
from pathlib import Path
from tempfile import TemporaryDirectory

from msgspec.structs import replace

from cluster_reconciler.executors.conformance.subject import require
from cluster_reconciler.executors.conformance.trial import SLEEP_COMMAND, Trial
from cluster_reconciler.executors.provider import LeaseState
from cluster_reconciler.messages import EndCause, Lifecycle, LifeSpec
from cluster_reconciler.messages.lives import ANY_LIFE

FIRST = LifeSpec(1)


def law_the_end_of_a_life_keeps_the_machine(trial: Trial) -> None:
    """A job's exit must be reported as CommandEnded, or the job loses its machine and files."""
    lease = trial.create_reusable_machine("exit $LAW_CODE")
    for number, code in ((1, 3), (2, 0)):
        end = trial.run_command_to_end(lease, number, {"LAW_CODE": str(code)})
        require(
            (end.life, end.cause, end.exit_code) == (number, EndCause.EXIT, code),
            f"life {number} has exited with {code}, but its end is reported as {end}",
        )
        require(not trial.nodes[-1].losses, "the end of a life is also reported by context.lost")
    require(
        trial.wait_until_listed(lease).state is LeaseState.LIVE,
        "the node's machine is listed as DEAD",
    )


def law_no_life_runs_twice(trial: Trial) -> None:
    """A repeated start request, as after a reconciler crash, must not run the command again."""
    lease = trial.create_reusable_machine("exit $LAW_CODE")
    first = trial.run_command_to_end(lease, 1, {"LAW_CODE": "3"})
    for asked in ("the same object", "a new object"):
        if asked == "a new object":
            trial.take_over(lease)
            # List the machines first, as a new reconciler does.
            trial.listed_leases(lease.identity)
        end = trial.run_command_to_end(lease, 1, {"LAW_CODE": "4"})
        require(end.exit_code != 4, f"{asked} has run life 1 again")
        require(
            (end.life, end.cause, end.exit_code) == (first.life, first.cause, first.exit_code),
            f"life 1 has ended as {first}, but {asked} now reports {end}",
        )


def law_a_running_life_is_taken_over(trial: Trial) -> None:
    """A running job must keep running, and not start twice, when the reconciler restarts."""
    trial.skip_unless_nodes_survive_close()
    lease = trial.create_reusable_machine(f'printf "got %s\\n" "$LAW_TEXT"; {SLEEP_COMMAND}')
    trial.wait_until_joined(trial.start(lease, {"LAW_TEXT": "first"}, life=FIRST))
    trial.take_over(lease)
    # List the machines first, as a new reconciler does.
    trial.listed_leases(lease.identity)
    trial.wait_until_joined(node := trial.start(lease, {"LAW_TEXT": "second"}, life=FIRST))
    trial.subject.sleep(trial.subject.quiet_time)
    require(not node.printed_lines("got second"), "the command was started again")
    require(not node.end_reports(), f"the life has ended at the takeover: {node}")


def law_files_stay_between_lives(trial: Trial) -> None:
    """Files must survive between commands on a machine, or setup and checkpoints are lost."""
    lease = trial.create_reusable_machine("echo kept > law-file")
    trial.run_command_to_end(lease, 1)
    end = trial.run_command_to_end(lease.with_command("test -f law-file"), 3)
    require(end.is_success, f"life 3 does not find the file that life 1 has written: {end}")


def law_a_life_gets_its_variables(trial: Trial) -> None:
    """A command must get life.variables, such as its rank, unless its env overrides them."""
    lease = trial.create_reusable_machine(
        f'printf "got %s\\n" "$LAW_RANK" "$LAW_TEXT"; {SLEEP_COMMAND}'
    )
    life = replace(FIRST, variables={"LAW_RANK": "7", "LAW_TEXT": "of the life"})
    node = trial.start(lease, {"LAW_TEXT": "own"}, life=life)
    trial.poll_until(
        lambda: len(node.printed_lines("got")) >= 2,
        "the command printed two lines, but not both have arrived",
    )
    got = node.printed_lines("got")
    require(
        got == ["got 7", "got own"],
        f'expected "7" from the life\'s variables and "own" from env, found {got}',
    )


def law_a_stopped_life_never_starts(trial: Trial) -> None:
    """A start request that arrives after the matching stop request must not run the command."""
    lease = trial.create_reusable_machine("exit 0")
    trial.wait_for_endpoint(lease)
    trial.stop(lease, 2)
    end = trial.run_command_to_end(lease, 2)
    require(end.cause is not EndCause.EXIT, "life 2 has run after stop_command was called for it")
    end = trial.run_command_to_end(lease, 3)
    require(end.is_success, f"life 3 was not stopped, but has not run: {end}")


def law_another_command_is_outdated(trial: Trial) -> None:
    """Reconnecting to a command must report OUTDATED if the machine last ran a different one."""
    lease = trial.create_reusable_machine("exit 0")
    end = trial.run_command_to_end(lease, ANY_LIFE)
    require(
        end.cause is EndCause.OUTDATED,
        f"there is no life to attach to, but the provider reports {end}",
    )
    trial.run_command_to_end(lease, 2)
    end = trial.run_command_to_end(lease.with_command("exit 5"), 1)
    require(
        (end.cause, end.life) == (EndCause.OUTDATED, 2),
        f"life 2 had another command, so expected OUTDATED with that number, found {end}",
    )


def law_a_life_ends_at_its_time_limit(trial: Trial) -> None:
    """The machine must enforce the time limit, because a job may hang while no reconciler runs."""
    lease = trial.create_reusable_machine(
        SLEEP_COMMAND, Lifecycle(time_limit=timedelta(milliseconds=200))
    )
    end = trial.run_command_to_end(lease, 1)
    require(end.cause is EndCause.TIME_LIMIT, f"expected the cause TIME_LIMIT, found {end}")


def law_a_stopped_life_is_no_success(trial: Trial) -> None:
    """A stopped command must not count as a success, even if it exits with 0 on SIGTERM."""
    lease = trial.create_reusable_machine(
        f"trap 'exit 0' TERM; echo started; {SLEEP_COMMAND} & wait"
    )
    trial.check_stop_is_reported(lease)


def law_a_stop_ends_every_process(trial: Trial) -> None:
    """stop_command must end all child processes, or they keep holding ports and GPUs."""
    lease = trial.create_reusable_machine(trial.child_command())
    trial.wait_for_line(trial.start(lease, life=FIRST), "started")
    trial.skip_unless_child_visible()
    trial.stop(lease, 1)
    require(
        not trial.is_child_running(), "a child of the command runs after stop_command has returned"
    )


def law_inputs_are_there_before_the_first_life(trial: Trial) -> None:
    """Input files must be on the machine before its command starts, and the originals kept."""
    trial.skip_without_option("inputs")
    with TemporaryDirectory(prefix=trial.word, ignore_cleanup_errors=True) as folder:
        (file := Path(folder, "rows")).write_text("law")
        inputs = {"data": folder, "models/base": str(file)}
        command = '[ "$(cat data/rows models/base)" = lawlaw ]'
        lease = trial.create_reusable_machine(command, Lifecycle("never", inputs=inputs))
        end = trial.wait_for_life_end(trial.start(lease, life=LifeSpec(1, named_inputs=inputs)))
        trial.stop(lease, 1)
        require(end.is_success, f"the command has not found its inputs: {end}")
        require(file.exists(), "the source of an input was moved or removed")
