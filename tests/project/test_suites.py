"""Runs small test files with this project's settings, to check the suites and the warnings."""

import os
import shutil
import subprocess
import sys

import pytest

from tests.kits.node_python import ON_THE_OLDEST

pytestmark = pytest.mark.process

IMPORTS = "import subprocess, warnings, pytest\nfrom tests.kits.suites import starts_server\n"


@pytest.fixture
def run_tests(repository, tmp_path):
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests" / "kits").symlink_to(repository / "tests" / "kits")
    shutil.copy(repository / "tests" / "conftest.py", tmp_path / "tests")
    shutil.copy(repository / "pyproject.toml", tmp_path)

    def run(source, *options, **variables):
        (tmp_path / "tests" / "test_sample.py").write_text(IMPORTS + source)
        command = [sys.executable, "-m", "pytest", "-n0", "-rA", "--real-starts", *options]
        environment = os.environ | {"COLUMNS": "200"} | variables
        done = subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
        )
        return done.stdout + done.stderr

    return run


def names_with(outcome, output):
    lines = [line for line in output.splitlines() if line.startswith(f"{outcome} ")]
    return {line.split()[1].partition("::test_")[2] for line in lines}


def test_a_test_fails_if_it_starts_a_process_or_server_without_the_matching_pytest_marker(
    run_tests,
):
    source = """
def test_unmarked(): subprocess.run("true")
def test_pure(): pass
@pytest.mark.process
def test_process(): subprocess.run("true")
@pytest.mark.smoke
def test_smoke_with_server(): starts_server("sshd")
@pytest.mark.server
def test_server(): starts_server("sshd"); subprocess.run("true")
"""

    output = run_tests(source, "-m", "")

    assert names_with("ERROR", output) == {"unmarked", "smoke_with_server"}
    assert "starts true; add @pytest.mark.process" in output
    assert "starts sshd; add @pytest.mark.server" in output


@pytest.mark.parametrize(
    ("options", "expected"), [((), {"smoke"}), (("-m", "process or proof"), {"process", "proof"})]
)
def test_a_test_with_two_markers_belongs_to_only_one_suite(run_tests, options, expected):
    source = "pytestmark = pytest.mark.process\n"
    for marker in ("smoke", "process", "server", "proof"):
        source += f"@pytest.mark.{marker}\ndef test_{marker}(): pass\n"

    assert names_with("PASSED", run_tests(source, *options)) == expected


@pytest.mark.parametrize(("ci", "failing"), [("", {"leak"}), ("true", {"leak", "our_code"})])
def test_a_dependencys_warning_fails_no_test_but_an_unclosed_file_does(run_tests, ci, failing):
    source = """
def warn_in(module): warnings.warn_explicit("old", DeprecationWarning, "x.py", 1, module)
def test_dependency(): warn_in("rich.table")
def test_our_code(): warn_in("cluster_reconciler.actors")
def test_leak(): open(__file__)
"""

    assert names_with("FAILED", run_tests(source, CI=ci)) == failing


@pytest.mark.parametrize(
    ("first_line", "suite"), [("", "process"), ("pytestmark = pytest.mark.process", "default")]
)
def test_a_file_of_other_suites_is_not_imported(run_tests, first_line, suite):
    output = run_tests(f"{first_line}\nraise ImportError", "-m", suite)

    assert "no tests ran" in output


def test_a_marker_that_its_suite_would_not_find_in_the_text_fails_the_default_suite(run_tests):
    output = run_tests("@getattr(pytest.mark, 'server')\ndef test_hidden(): pass")

    assert "the suite server would miss tests/test_sample.py::test_hidden" in output


def test_first_cases_runs_the_first_selected_case_of_each_file(run_tests, tmp_path):
    (tmp_path / "tests" / "test_other.py").write_text("def test_other(): pass")
    source = """
@pytest.mark.proof
def test_proof(): pass
@pytest.mark.scan
def test_scan(): pass
def test_first(): pass
def test_second(): pass
"""

    output = run_tests(source, "--first-cases", "--no-scans")

    assert names_with("PASSED", output) == {"first", "other"}


def test_the_shards_run_each_test_once_and_split_no_file(run_tests, tmp_path):
    for name in "ab":
        (tmp_path / "tests" / f"test_{name}.py").write_text(f"def test_{name}(): pass")
    source = "def test_c(): pass\ndef test_d(): pass"

    shards = [names_with("PASSED", run_tests(source, "--shard", part)) for part in ("1/2", "2/2")]

    assert shards == [{"a", "c", "d"}, {"b"}]


def test_all_files_that_should_run_on_the_oldest_python_exist(repository):
    assert [name for name in ON_THE_OLDEST if not (repository / "tests" / name).exists()] == []
