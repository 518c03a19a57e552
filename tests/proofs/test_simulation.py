"""The simulation on fixed seeds. `python -m tests.proofs.simulation` runs thousands."""

import os
import shlex
import signal
import subprocess
import sys
from collections import Counter

import pytest

from tests.kits.waiting import DEADLINE_S, NEVER_S
from tests.proofs.planted import plant
from tests.proofs.simulation.__main__ import ENOUGH, Totals, failure_text, main, replay_command
from tests.proofs.simulation.faults import Chance, every_kind
from tests.proofs.simulation.oracle import Oracle
from tests.proofs.simulation.running import Mode, run
from tests.proofs.simulation.schedule import draw
from tests.proofs.simulation.world import SimulatedWorld

pytestmark = pytest.mark.usefixtures("quiet_log")

COMMAND = (sys.executable, "-m", "tests.proofs.simulation")


@pytest.mark.slow
@pytest.mark.parametrize("mode", Mode)
@pytest.mark.parametrize("seed", range(12))
def test_a_simulated_run_passes_its_safety_and_liveness_checks(seed, mode):
    outcome = run(draw(seed), mode)
    assert outcome.failure is None, f"{outcome.failure}\n{replay_command(outcome)}"


@pytest.mark.process
def test_a_seed_gives_the_same_simulation_in_every_process(repository):
    found = set()
    for hash_seed, workers in (("0", 1), ("1", 2)):
        told = subprocess.run(
            (*COMMAND, "--first=4", "--seeds=2", "--digest", f"--workers={workers}"),
            cwd=repository,
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
            timeout=DEADLINE_S,
        )
        found.update(line for line in told.stdout.splitlines() if line.startswith("all traces"))
    assert len(found) == 1


def test_the_digest_of_a_simulation_is_repeatable_and_differs_between_seeds():
    first, again, other = (run(draw(seed), Mode.SAFETY, digest=True).digest for seed in (4, 4, 5))
    assert first == again != other


def test_a_seeded_simulation_draws_the_same_random_number_for_a_key_whatever_the_order_of_draws():
    names = [f"choice/{number}" for number in range(50)]
    one, other = Chance(7), Chance(7)
    forwards = {name: one.number(name) for name in names}
    assert {name: other.number(name) for name in reversed(names)} == forwards
    assert len(set(forwards.values())) == len(names)
    assert forwards != {name: Chance(8).number(name) for name in names}


@pytest.mark.process
def test_an_interrupted_simulation_prints_its_totals_so_far(repository):
    running = subprocess.Popen(
        (*COMMAND, "--seeds=1000000", "--workers=2"),
        cwd=repository,
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert running.stdout.readline().startswith("seeds 0 to 999999, modes safety, liveness")
        running.send_signal(signal.SIGINT)
        rest, _ = running.communicate(timeout=DEADLINE_S)
    finally:
        running.kill()
    assert rest.startswith("interrupted; so far:\nlives: ")
    assert running.returncode == 130


def test_the_simulator_replays_only_the_actions_and_faults_listed_in_its_keep_option(capsys):
    life = draw(3)
    kept = [move.name for move in life.moves[::2]]
    faults = list(run(life, Mode.SAFETY).fired)[::2]
    part = run(life, Mode.SAFETY, moves=kept, faults=faults)
    assert part.moves == len(kept)
    assert set(part.fired) <= set(faults)
    assert main(["--seed", "3", "--mode", "safety", "--keep", ",".join([*kept, *faults])]) == 0
    told = capsys.readouterr().out
    assert f"lives: 1 in safety; {part.moves} moves, {part.messages} messages handled" in told


def test_simulation_statistics_list_the_faults_and_actions_that_never_occurred_in_many_runs():
    totals = Totals()
    assert totals.missing() == []
    totals.lives.update(dict.fromkeys(Mode, ENOUGH))
    totals.counts = Counter(every_kind()[1:])
    assert totals.missing()[:2] == [every_kind()[0], "move: reshape"]


def test_a_failing_simulation_is_shrunk_and_printed_with_a_command_that_replays_it(
    monkeypatch, capsys
):
    # Given a life that fails
    plant("a lost create has made nothing", monkeypatch.setattr)
    lives = (run(draw(seed), Mode.SAFETY) for seed in range(3, 60))
    found = next(outcome for outcome in lives if outcome.failure is not None)

    # When the smaller life is replayed by the command that is told
    told = failure_text(found, seconds=NEVER_S)
    command = shlex.split(told.splitlines()[-1])
    assert main(command[3:]) == 1

    # Then it fails in the same way, and little is left of it
    assert told.startswith(f"FAILED: seed {found.life.seed}, mode safety, during ")
    assert told in capsys.readouterr().out
    assert len(command[-1].split(",")) <= 8


def test_the_simulation_fails_if_nodes_are_still_requested_after_the_cluster_was_shut_down():
    world = SimulatedWorld(draw(3))
    oracle = Oracle(world)
    world.settle()
    world.drained = True
    with pytest.raises(AssertionError, match=r"^drained, and .* are desired"):
        oracle.check()
    world.close()
