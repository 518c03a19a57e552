"""`python -m tests.proofs` goes on after a failure, shows its output and ends with 1."""

import importlib

import pytest

command = importlib.import_module("tests.proofs.__main__")


@pytest.fixture
def proofs(monkeypatch):
    """A command is a module of the standard library with its arguments."""
    failing = command.Proof("fails", "calendar --workers N")
    passing = command.Proof("passes", "platform", "platform --quick")
    monkeypatch.setattr(command, "PROOFS", {"one": failing, "two": passing})


@pytest.mark.process
def test_the_verification_runner_reports_a_failed_check_and_continues_with_the_next(proofs, capsys):
    assert command.main([]) == 1
    said = capsys.readouterr().out
    assert "fails ... FAILED" in said
    assert "unrecognized arguments: --workers" in said
    assert "python -m calendar --workers 1: exit code 2" in said
    assert "passes ... passed" in said


@pytest.mark.process
def test_the_verification_runner_can_list_its_checks_or_run_one_by_name(proofs, capsys):
    assert command.main(["two"]) == 0
    assert command.main(["--quick", "--list"]) == 0
    assert capsys.readouterr().out.endswith("passes\n            python -m platform --quick\n")


def test_the_verification_runner_picks_a_random_seed_except_in_quick_mode(monkeypatch, capsys):
    runs = []
    monkeypatch.setattr(command, "run", lambda line, _output, seed: runs.append((line, seed)))
    monkeypatch.setattr(command.secrets, "randbits", lambda _bits: 77)

    def started_by(*arguments):
        runs.clear()
        command.main(arguments)
        return list(runs)

    long, quick = started_by(), started_by("--quick")

    assert {seed for _, seed in long} == {77}
    assert "--seed 77" in capsys.readouterr().out
    assert {seed for _, seed in started_by("--seed", "5")} == {5}
    assert {seed for _, seed in quick} == {0}
    assert [line for line, _ in quick if "--fresh" in line or "--seconds" in line] == []


@pytest.mark.slow
def test_every_module_that_the_verification_runner_executes_can_be_imported():
    """Most proofs run rarely, so nothing else notices when code that they use has moved."""
    texts = (text for proof in command.PROOFS.values() for text in (proof.runs, proof.quick))
    modules = {line.split()[0] for text in texts for line in text.splitlines()} - {"pytest"}

    for name in modules:
        if hasattr(importlib.import_module(name), "__path__"):
            importlib.import_module(f"{name}.__main__")
