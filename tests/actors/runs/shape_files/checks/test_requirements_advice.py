"""What `validate` says about a project's lists of packages."""

import subprocess
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from cluster_reconciler import Cluster, Group, ShapeFileError, load_shape
from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from cluster_reconciler.actors.runs.start import from_file
from cluster_reconciler.actors.store.file import Stored
from cluster_reconciler.executors.providers.state_dir import default_state_dir

PIP = {"requirements.txt": "tiny"}
CONDA = "channels: [conda-forge]\ndependencies:\n- python\n- pip\n- pip:\n  - {}\n"
PROJECT = {"pyproject.toml": '[project]\nname = "my-lab"\ndependencies = ["tiny==1"]'}
POETRY = {"pyproject.toml": '[tool.poetry.dependencies]\ntiny = "^1"'}
LOCK = (
    'requires-python = ">=3.9"\n[[package]]\nname = "my-lab"\nsource = { virtual = "." }\n'
    '[package.metadata]\nrequires-dist = [{ name = "tiny", specifier = "==1" }]'
)


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def loading(files, command="true"):
    """Load a shape file whose `requirements` is the first of the files."""
    keys = f"command = '{command}'\nrequirements = '{next(iter(files))}'"
    write({**files, "cluster.toml": f"[groups.w]\ncopy = '.'\nshell = 'bash -l'\n{keys}"})
    return load("cluster.toml")


@pytest.mark.process
@pytest.mark.parametrize(
    ("name", "form"), [("a.txt", "{}"), ("a.yml", CONDA)], ids=["pip", "conda"]
)
@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("-e git+https://h/x.git@0123abc#egg=My_Lab", 'install = "."'),
        ("lab @ git+https://h/x@0123abc", "without your edits"),
        ("-e git+ssh://git@h/me/repo.git@0123abc#egg=other", "without your edits"),
        ("lib @ git+https://me:secret@h/lib@main", "`lib @ git+https://h/lib@main`; pin one"),
        ("git+ssh://git@h/lib.git", "pin one"),
        ("lib @ file:///croot/lib_1/work", "pip list --format=freeze"),
        ("lib @ git+https://h/lib@0123abc#subdirectory=a", None),
        ("lib @ file:///usr", None),
    ],
)
def test_a_doubtful_line_is_reported_and_only_the_projects_own_is_refused(name, form, line, advice):
    subprocess.run(["git", "init", "-q"], check=True)
    subprocess.run(["git", "remote", "add", "origin", "git@h:me/repo.git"], check=True)
    write({**PROJECT, "src/lab/__init__.py": ""})

    cautions = loading({name: form.format(line)}).cautions

    assert [advice in caution.text for caution in cautions] == ([True] if advice else [])
    is_own = any("installs this project" in caution.text for caution in cautions)
    assert main(["validate", "--strict"]) == (2 if is_own else 0)


@pytest.mark.parametrize(
    ("start", "notices"),
    [
        ("module load python", 1),
        ("module purge; ml GCC Python/3.11", 1),
        ("conda activate lab", 1),
        (". .venv/bin/activate", 1),
        ("module load cuda", 0),
        ("echo module load python", 0),
    ],
)
def test_a_command_that_switches_to_another_python_gets_a_notice(start, notices):
    cautions = loading(PIP, f"{start} && python -V").cautions

    assert sum("CLUSTER_RECONCILER_PYTHON" in caution.text for caution in cautions) == notices


@pytest.mark.parametrize(
    ("files", "advice"),
    [
        ({"uv.lock": LOCK}, "name the pyproject.toml"),
        ({"poetry.lock": ""}, "poetry export"),
        (POETRY, "poetry export"),
        ({"pyproject.toml": "[project"}, "is not valid TOML"),
        (
            {"pyproject.toml": "project.dynamic = ['dependencies']"},
            "`dynamic`; name a requirements.txt",
        ),
        ({"pyproject.toml": "[[tool.poetry.source]]"}, "poetry export"),
        ({**PROJECT, "uv.toml": "[[index]]"}, "`index` would be ignored; run `uv lock`"),
        ({"a/pyproject.toml": "", "pyproject.toml": "tool.uv.workspace.members = ['*']"}, "worksp"),
        ({**POETRY, "uv.lock": "version = 1"}, "poetry export"),
        ({"requirements.txt": "numpy=1.26=py311_0"}, "environment.yml"),
        ({f"{n}.txt": f"-r {n + 1}.txt" for n in range(600)}, "uv pip compile"),
    ],
)
def test_a_file_that_no_node_could_use_is_refused(files, advice):
    [fault] = loading(files).faults

    assert advice in str(fault)


@pytest.mark.parametrize(("ending", "notices"), [("", 0), ("\n<<<<<<< HEAD", 1)])
def test_a_lock_that_cannot_be_compared_gets_a_notice(ending, notices):
    cautions = loading({**PROJECT, "uv.lock": LOCK + ending}).cautions

    assert sum("uv lock --check" in caution.text for caution in cautions) == notices


def test_an_outdated_lock_is_accepted_only_as_a_stored_run_has_it():
    assert loading({**PROJECT, "uv.lock": LOCK.replace("==1", "==2")}).faults
    shape = load("cluster.toml", needs_inputs=False).loaded.shape
    store = default_state_dir() / "runs/1-abcdef/store.json"

    write({store: msgspec.json.encode(Stored(shape)).decode()})

    assert load("cluster.toml", starts=True).loaded.shape == shape
    assert loading({**PROJECT, "uv.lock": LOCK.replace("==1", "==3")}).faults


def store_outdated_lock(store):
    """Write the store of a program whose release has accepted an outdated lock."""
    assert loading({**PROJECT, "uv.lock": LOCK.replace("==1", "==2")}).faults
    shape = load("cluster.toml", needs_inputs=False).loaded.shape
    write({store: msgspec.json.encode(Stored(shape)).decode(), f"{store}.lock": ""})
    return shape


def test_an_outdated_lock_is_accepted_as_the_given_store_has_it(tmp_path, monkeypatch):
    monkeypatch.setattr(
        from_file, "_start_cluster", lambda _start, loaded, _folder, **_: Mock(shape=loaded.shape)
    )
    shape = store_outdated_lock(tmp_path / "run.json")

    assert Cluster.from_file("cluster.toml", store=tmp_path / "run.json").shape == shape
    with pytest.raises(ShapeFileError, match="uv lock"):
        Cluster.from_file("cluster.toml", store=tmp_path / "new.json")


def test_an_outdated_lock_is_accepted_as_a_store_in_the_project_has_it():
    shape = store_outdated_lock("run.json")

    assert load_shape("cluster.toml").shape == shape
    assert Group("w", command="true", requirements="pyproject.toml")
    assert loading({**PROJECT, "uv.lock": LOCK.replace("==1", "==3")}).faults


@pytest.mark.parametrize(
    ("command", "script", "count"),
    [
        ("bash jobs/run.sh 3", "set -e\nconda activate lab\npython t.py", 1),
        ("cd jobs && ./run.sh", "source ~/venv/bin/activate", 1),
        ("jobs/run", "#!/bin/bash\nsource activate lab", 1),
        ("bash jobs/run.sh", "# first; conda activate lab\npython t.py", 0),
        ("python t.py", "conda activate lab", 0),
    ],
)
def test_a_named_script_that_activates_another_environment_gets_a_notice(command, script, count):
    files = {"environment.yml": CONDA.format("a"), "jobs/run.sh": script, "jobs/run": script}

    notices = loading(files, command).cautions

    assert ["another Python" in notice.text for notice in notices] == [True] * count


@pytest.mark.parametrize(
    ("key", "meant"), [("channel", "channels"), ("Channels", "channels"), ("variable", "variables")]
)
def test_a_mistyped_section_of_a_conda_file_gets_a_notice(key, meant):
    text = f"name: a\nprefix: /a\nplatforms: []\n{key}: []\n{CONDA.format('a')}"

    [notice] = loading({"environment.yml": text}).cautions

    assert notice.text == f"its section `{key}:` is ignored; write `{meant}:`"


def test_a_long_chain_of_files_is_accepted():
    chain = {f"{n}.txt": f"-r {n + 1}.txt" for n in range(190)}

    assert not loading({**chain, "190.txt": "tiny"}).faults
