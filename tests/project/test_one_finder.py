"""Only `actors/results/records/finder.py` decides which folders hold a run's results."""

import ast

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.scan]

FINDER = "actors/results/records/finder.py"
USERS = {
    # Reading the records of some folders.
    "read_records": {FINDER},
    # A run's own files: its notes in the state directory, and the records that wait there.
    # `own_results.py` only asks which files among the code the run has written, and shows none.
    "read_records_file": {
        "actors/results/records/own_results.py",
        "actors/results/records/reader.py",
        "actors/results/records/start_files.py",
        "actors/results/records/writer.py",
    },
    # A folder that is given: by the user, or by the download that has just filled it.
    "records_beside": {
        "actors/interfaces/cli/origin.py",
        "actors/interfaces/controller/download.py",
    },
    # The files that a start's own reconcilers have written, to continue or to keep them.
    "records_written_by": {
        "actors/runs/control/run_dir/archive.py",
        "actors/runs/control/run_dir/recorded.py",
        "actors/results/records/start_files.py",
    },
    # The list of a project's runs.
    "find_project_records": {"actors/runs/control/run_dir/recorded.py"},
    "searched_folders": {FINDER, "actors/runs/control/run_dir/recorded.py"},
    # The field is written, checked, and used to rank the folders that the finder has chosen.
    "former_outputs_to": {
        FINDER,
        "actors/results/records/format.py",
        "actors/results/records/reader.py",
    },
}
ADVICE = "use `find_records` or `find_records_to_show`, so that all subcommands agree"


def names_used_in(source):
    """The names that the source reads or imports under another name."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Name(name, ast.Load()) | ast.Attribute(_, name) | ast.alias(name, str()):
                yield name


def test_no_other_module_chooses_the_folders_to_read(repository):
    files = [*(repository / "actors").rglob("*.py")]
    sources = {str(file.relative_to(repository)): file.read_text() for file in files}

    found = {
        name: {
            path for path, text in sources.items() if name in text and name in names_used_in(text)
        }
        for name in USERS
    }

    assert found == USERS, ADVICE


@pytest.mark.parametrize(
    "source",
    [
        "read_records([home])",
        "reader.read_records([home])",
        "from reader import read_records as read",
    ],
)
def test_a_second_way_is_noticed(source):
    assert "read_records" in names_used_in(source)
