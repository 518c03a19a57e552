"""The comparison of two commits finds no difference between equal ones, and finds planted changes."""

import re

import pytest

from tests.kits.releases import full_id_of, unpack
from tests.proofs.same_decisions.__main__ import main

pytestmark = [pytest.mark.process, pytest.mark.proof]


@pytest.fixture(scope="module")
def options(tmp_path_factory):
    if full_id_of("HEAD") is None:
        pytest.skip("this copy has no Git history")
    return "--lives", "3", "--folder", str(tmp_path_factory.mktemp("traces"))


def test_a_commit_decides_as_it_does_itself(options, capsys):
    assert main(["HEAD", "HEAD", *options]) == 0

    assert re.search(r"(?s)[1-9]\d* effects: equal.*statuses: equal", capsys.readouterr().out)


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
def test_a_planted_change_is_found(options, tmp_path, capsys, file, old, new, verdicts):
    build = unpack("HEAD", tmp_path / "build")
    source = build / "cluster_reconciler" / file
    source.write_text(source.read_text().replace(old, new))

    code = main(["HEAD", "--build", str(build), *options])

    assert code == 1
    assert re.search(verdicts, capsys.readouterr().out)
