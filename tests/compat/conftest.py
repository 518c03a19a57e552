"""The folders in which the tests of this kit work."""

import shutil

import pytest

from tests.compat.runs import DATA, Place


@pytest.fixture
def place(tmp_path, monkeypatch):
    """A folder with a copy of the shape files of 0.1.0, and a state directory of its own."""
    (tmp_path / "data").mkdir()
    for file in DATA.glob("*.toml"):
        shutil.copyfile(file, tmp_path / "data" / file.name)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path / "data")
    return tmp_path


@pytest.fixture
def project(tmp_path, monkeypatch, request):
    """A `Place`, which is also the current folder. `files_of` chooses its files."""
    with Place(tmp_path / "project", DATA / request.param) as made, monkeypatch.context() as patch:
        made.write("app/code", "first")
        for name, value in made.env.items():
            patch.setenv(name, value)
        patch.chdir(made.path)
        yield made
