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
def test_the_proof_runner_prints_the_output_of_a_failed_proof_and_still_runs_the_next_proof(
    proofs, capsys
):
    assert command.main([]) == 1
    said = capsys.readouterr().out
    assert "fails ... FAILED" in said
    assert "unrecognized arguments: --workers" in said
    assert "python -m calendar --workers 1: exit code 2" in said
    assert "passes ... passed" in said


@pytest.mark.process
def test_the_proof_runner_accepts_a_proof_name_and_the_quick_and_list_flags(proofs, capsys):
    assert command.main(["two"]) == 0
    assert command.main(["--quick", "--list"]) == 0
    assert capsys.readouterr().out.endswith("passes\n            python -m platform --quick\n")


def test_the_proof_runners_default_seed_is_random_in_a_full_run_and_zero_in_a_quick_run(
    monkeypatch, capsys
):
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
def test_every_module_that_the_proof_runner_executes_can_be_imported():
    """Most proofs run rarely, so nothing else notices when code that they use has moved."""
    texts = (text for proof in command.PROOFS.values() for text in (proof.runs, proof.quick))
    modules = {line.split()[0] for text in texts for line in text.splitlines()} - {"pytest"}

    for name in modules:
        if hasattr(importlib.import_module(name), "__path__"):
            importlib.import_module(f"{name}.__main__")
