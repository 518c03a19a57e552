"""The log of `up`: a full file ends it with one line, and tracebacks stand in the file."""

import contextlib
import io
import resource
from types import SimpleNamespace

import pytest
from loguru import logger

from cluster_reconciler.actors.interfaces.cli.log import configure_log, reset_log_to_stderr
from cluster_reconciler.actors.interfaces.cli.output import Output
from cluster_reconciler.actors.system.log import traceback_text
from tests.kits.waiting import until


@pytest.fixture(autouse=True)
def no_sinks():
    yield
    logger.remove()


def configure(file=None, *, verbose=0, quiet=False):
    log_file = file and str(file)
    options = SimpleNamespace(verbose=verbose, quiet=quiet, log_file=log_file, report_to=None)
    output = Output(colour=False)
    configure_log(options, output, output.inform)


def test_a_log_file_that_reaches_the_file_size_limit_causes_a_single_error_message(
    tmp_path, capsys
):
    log, (soft, hard) = tmp_path / "log", resource.getrlimit(resource.RLIMIT_FSIZE)
    configure(log, quiet=True)
    resource.setrlimit(resource.RLIMIT_FSIZE, (300, hard))
    try:
        for number in range(50):
            logger.info("line {}", number)
        reset_log_to_stderr()  # It waits until the file is written.
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert log.stat().st_size == 300
    assert capsys.readouterr().err == (f"--log: '{log}' cannot be written: File too large\n")


def test_logging_after_a_redirected_stderr_is_closed_prints_no_error(capsys):
    with contextlib.redirect_stderr(io.StringIO()) as redirected:
        reset_log_to_stderr()
    redirected.close()
    logger.warning("told elsewhere")
    assert capsys.readouterr().err == ""


def raised():
    try:
        raise SystemExit(3)
    except SystemExit as error:
        return traceback_text(error)


def caused():
    try:
        try:
            raise KeyError("one")
        except KeyError as cause:
            raise ValueError("two") from cause
    except ValueError as error:
        return traceback_text(error)


@pytest.mark.parametrize("verbose", [1, 2])
def test_a_logged_traceback_is_shortened_to_one_line_on_stderr_but_kept_in_full_in_the_log_file(
    tmp_path, capsys, verbose
):
    log = tmp_path / "log"
    configure(log, verbose=verbose)
    logger.critical("actor executor-w-0-1 dies\n{}", raised())
    logger.error("actor x: on_stop failed\n{}", caused())
    logger.error("swarm: {}", caused())
    reset_log_to_stderr()

    told = [line[9:] for line in capsys.readouterr().err.splitlines()]
    if verbose < 2:
        assert told == [
            "CRITICAL actor executor-w-0-1 dies: SystemExit: 3",
            "ERROR    actor x: on_stop failed: ValueError: two",
            "ERROR    swarm: ValueError: two",
        ]
    else:
        assert len(told) > 20
    assert log.read_text().count("Traceback (most recent call last):") == 5


@pytest.mark.parametrize("way", ["renamed", "renamed and created", "removed", "truncated"])
def test_logging_continues_at_the_original_path_after_rotation(tmp_path, way):
    log = tmp_path / "log"
    log.touch(0o600)
    configure(log)
    logger.info("before")
    until(lambda: "before" in log.read_text())

    if way == "truncated":
        log.write_text("")
    elif way == "removed":
        log.unlink()
    else:
        log.rename(tmp_path / "log.1")
    if way.endswith("created"):
        log.touch(0o600)
    logger.info("after")
    reset_log_to_stderr()

    assert [line.split()[-1] for line in log.read_text().splitlines()] == ["after"]
    assert log.stat().st_mode & 0o777 == 0o600


def test_logging_continues_in_the_same_file_after_the_log_folder_is_renamed(tmp_path):
    (tmp_path / "logs").mkdir()
    configure(tmp_path / "logs/log")

    (tmp_path / "logs").rename(tmp_path / "old")
    logger.info("after")
    reset_log_to_stderr()

    assert "after" in (tmp_path / "old/log").read_text()
