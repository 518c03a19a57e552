"""A short form of the proof that a release's traces replay, and two faults that it must find."""

import re
import shutil

import pytest

from tests.kits.releases import released_build
from tests.proofs.release_traces.__main__ import RELEASES, main

pytestmark = [pytest.mark.process, pytest.mark.slow]

RELEASE = RELEASES[-1]
LIVES = "--lives", "3"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    released_build(RELEASE)  # Skips the test in a clone without the history.
    return str(tmp_path_factory.mktemp("traces"))


@pytest.mark.parametrize("release", RELEASES)
def test_lives_that_a_release_has_recorded_replay_as_equal(folder, capsys, release):
    assert main([*LIVES, "--release", release, "--folder", folder]) == 0

    assert "effects: equal" in capsys.readouterr().out


def test_a_listed_service_and_listed_pools_of_0_8_0_replay_as_equal(folder, capsys):
    assert main(["--release", "d88da291", "--first", "10", "--lives", "2", "--folder", folder]) == 0

    assert re.search(r"services: 1, .* pools: 1, .* lists: 2", capsys.readouterr().out)


def test_a_list_with_the_refunds_and_moves_of_0_7_0_replays_as_equal(folder, capsys):
    assert main(["--release", "70417f11", "--first", "16", "--lives", "1", "--folder", folder]) == 0

    assert "takeovers: 1, moves: 1, refunds: 1" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("file", "old", "new", "verdicts"),
    [
        ("actors/trace/replay.py", "header.first_attempt", "7", r"effects: \d+ DIFFER"),
        (
            "actors/reports/events.py",
            "jobs have ended",
            "are over",
            r"(?s)effects: equal.*\d+ DIFFER",
        ),
    ],
    ids=["state", "event"],
)
def test_a_planted_change_is_found(folder, tmp_path, capsys, file, old, new, verdicts):
    build = shutil.copytree(released_build(RELEASE), tmp_path / "build")
    source = build / "cluster_reconciler" / file
    source.write_text(source.read_text().replace(old, new))

    code = main([*LIVES, "--folder", folder, "--build", str(build), "--events-of", RELEASE])

    assert code == 1
    assert re.search(verdicts, capsys.readouterr().out)
