"""A file is refused if its command would probably get other software than the project declares."""

import json
from pathlib import Path

import pytest

from cluster_reconciler.actors.interfaces.cli.main import main
from tests.kits.file_trees import write
from tests.kits.hazards import hazards_of

TOML, TXT = "pyproject.toml", "requirements.txt"
PIP, INSTALL = f"requirements = '{TXT}'\n", "install = '.'\n"
LAB = "[project]\nname = 'lab'\ndependencies = ['tiny', 'torch']\nscripts.lab-train = 'lab:main'\n"
POETRY = "build-system.build-backend = 'poetry.core.masonry.api'\n[tool.poetry]\nname = 'lab'\ndependencies.tiny = '^1'\n"
CONDA = "channels: [conda-forge]\ndependencies: [python]\n"
LOCK = """requires-python = ">=3.9"
[[package]]
name = "lab"
source = { editable = "." }
dependencies = [{ name = "tiny" }, { name = "torch" }]
metadata.requires-dist = [{ name = "tiny" }, { name = "torch" }]
[[package]]
name = "tiny"
[[package]]
name = "torch"
"""
FROM_GIT = "lab @ git+https://example.org/a/lab@0123abc"
RENTED = "provider = 'vast'\nimage = 'python:3.12'\n"


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / ".state"))
    write(tmp_path, {TOML: LAB, TXT: "numpy", "lab/__init__.py": ""})


def hazards(keys, command="python train.py", name="wrong-software"):
    group = f"[groups.t]\nrestart = 'never'\ncopy = '.'\ncommand = {json.dumps(command)}"
    Path("cluster.toml").write_text(f"{group}\n{keys}\n")
    return [text for each, text in hazards_of("cluster.toml") if each == name]


@pytest.mark.parametrize(
    ("source", "listed", "is_refused"),
    [
        ("tiny.git = 'https://example.org/tiny'", "", True),
        ("tiny.index = 'corp'", "", True),
        ("tiny.git = 'https://example.org/tiny'", "git+https://example.org/tiny.git", False),
        ("tiny.index = 'corp'", "--extra-index-url https://example.org", False),
        ("torch.index = 'cu128'", "", False),
        ("torch = [{ index = 'cu128' }, { index = 'cpu' }]", "", False),
    ],
)
def test_an_ignored_source_of_uv_is_refused_if_it_has_other_code(source, listed, is_refused):
    write(Path(), {TOML: f"{LAB}[tool.uv.sources]\n{source}", TXT: listed})

    assert len(hazards(PIP + INSTALL)) == is_refused


@pytest.mark.parametrize(
    ("source", "keys", "is_refused"),
    [
        ("name = 'corp'", "", True),
        ("name = 'corp'", "env.PIP_INDEX_URL = 'https://example.org'", False),
        ("name = 'corp'\npriority = 'explicit'", "", False),
        ("name = 'mirror'", "", False),
        ("name = 'pytorch-gpu'", "", False),
    ],
)
def test_an_ignored_index_of_poetry_is_refused_if_it_is_private(source, keys, is_refused):
    write(Path(), {TOML: f"{POETRY}[[tool.poetry.source]]\nurl = 'https://example.org'\n{source}"})

    assert len(hazards(INSTALL + keys)) == is_refused


@pytest.mark.parametrize(
    ("keys", "is_refused"),
    [(PIP, True), (RENTED, True), (INSTALL, False), (f"{PIP}setup = 'make'", False), ("", False)],
)
def test_a_program_of_the_project_is_refused_where_nothing_can_have_installed_it(keys, is_refused):
    assert len(hazards(keys, "lab-train --lr 1")) == is_refused


@pytest.mark.parametrize(
    ("keys", "is_refused"),
    [
        ("", True),
        ("install = 'vendor/fork'", False),
        ("copy_exclude = ['vendor']", False),
        ("setup = 'sh build.sh'", False),
    ],
)
def test_a_package_from_the_index_is_refused_if_the_copy_has_an_unused_fork(keys, is_refused):
    fork = {f"vendor/fork/{TOML}": "[project]\nname = 'tiny'", "vendor/fork/tiny/__init__.py": ""}
    write(Path(), {TXT: "tiny", **fork})

    assert len(hazards(PIP + keys)) == is_refused


@pytest.mark.parametrize(
    ("text", "is_refused"),
    [
        (CONDA.replace("channels", "channel"), True),
        (CONDA, False),
        (f"{CONDA}dev_dependencies: []", False),
    ],
)
def test_a_conda_section_is_refused_only_if_it_is_misspelt(text, is_refused):
    write(Path(), {"environment.yml": text})

    assert len(hazards("requirements = 'environment.yml'")) == is_refused


@pytest.mark.parametrize(
    ("code", "is_refused"),
    [
        ("source ~/conda/etc/profile.d/conda.sh\nconda activate lab", True),
        ("module load python", True),
        ("echo 'checking if data is there'\n. ~/venv/bin/activate", True),
        ("if true; then :; fi\n. ~/venv/bin/activate || exit 1", True),
        ("set -eu\n. .venv/bin/activate", True),
        ('if [ -z "$VIRTUAL_ENV" ]; then\n  . ~/venv/bin/activate\nfi', False),
        ("[ -d ~/venv ] && . ~/venv/bin/activate", False),
        ("source activate lab || true", False),
        ("python -m venv ~/venv\n. ~/venv/bin/activate", False),
        ("module load cuda", False),
    ],
)
@pytest.mark.parametrize("is_in_script", [False, True])
def test_a_switch_of_python_is_refused_unless_it_is_guarded_or_meant(
    code, is_refused, is_in_script
):
    write(Path(), {"run.sh": f"{code}\npython train.py"})

    found = hazards(PIP, "bash run.sh" if is_in_script else Path("run.sh").read_text())

    assert len(found) == is_refused


@pytest.mark.parametrize("line", ["conda activate lab", ". .venv/bin/activate"])
def test_a_switch_that_leaves_the_commands_python_alone_is_accepted(line):
    write(Path(), {"run.sh": f"{line}\npython train.py"})

    assert hazards(PIP, "bash run.sh") == hazards(f"{PIP}setup = '{line}'") == []


@pytest.mark.parametrize(
    ("package", "command", "keys", "is_refused"),
    [
        ("src/lab", "python train.py", "", True),
        ("lab", "python scripts/train.py", "", True),
        ("lab", "python train.py", "", False),
        ("src/lab", "python train.py", INSTALL, False),
        ("src/lab", "python train.py", "env.PYTHONPATH = 'src'", False),
    ],
)
def test_the_project_from_git_is_refused_if_it_hides_the_copy(package, command, keys, is_refused):
    write(Path(), {TXT: FROM_GIT, f"{package}/__init__.py": ""})

    assert len(hazards(PIP + keys, command)) == is_refused


@pytest.mark.parametrize(
    ("keys", "is_refused"), [("", True), (f"requirements = '{TOML}'", False), (PIP, False)]
)
def test_an_ignored_uv_lock_is_refused_unless_the_group_chooses_a_file(keys, is_refused):
    write(Path(), {"uv.lock": LOCK})

    assert len(hazards(INSTALL + keys)) == is_refused


@pytest.mark.parametrize(
    ("command", "keys", "is_refused"),
    [
        ("pip install tiny", "count = 2", True),
        ("pip install tiny", "", False),
        ("pip install tiny", f"{RENTED}count = 2", False),
        ("pip install --target deps tiny", "count = 2", False),
        ("true", "count = 2\nsetup = 'pip install tiny'", False),
    ],
)
def test_a_command_that_installs_is_refused_if_nodes_share_its_environment(
    command, keys, is_refused
):
    assert len(hazards(PIP + keys, command, "shared-resource")) == is_refused


@pytest.mark.parametrize(
    "files",
    [
        {},
        {"uv.lock": LOCK},
        {"uv.lock": LOCK, TXT: None},
        {"uv.lock": LOCK.replace("tiny", "old"), TXT: None},
        {TOML: POETRY, "poetry.lock": ""},
        {"environment.yml": CONDA, "conda-lock.yml": ""},
        {TXT: FROM_GIT},
    ],
)
@pytest.mark.parametrize("command", ["python scripts/train.py", "lab-train"])
def test_the_file_that_init_writes_for_an_ordinary_project_is_accepted(files, command):
    for name, text in files.items():
        Path(name).unlink() if text is None else Path(name).write_text(text)

    main(["init", "--host", "gpu1", "--outputs", "model.pt", "--", command])

    assert hazards_of("cluster.toml") == []


@pytest.mark.parametrize(
    ("dependency", "is_refused"),
    [
        ("{ source = 'corp' }", True),
        ("[{ source = 'corp' }]", True),
        ("{ extras = ['corp'] }", False),
    ],
)
def test_an_explicit_index_of_poetry_is_refused_only_if_a_dependency_names_it(
    dependency, is_refused
):
    source = (
        "[[tool.poetry.source]]\nname = 'corp'\nurl = 'https://example.org'\npriority = 'explicit'"
    )
    write(Path(), {TOML: f"{POETRY}dependencies.own = {dependency}\n{source}"})

    assert len(hazards(INSTALL)) == is_refused


@pytest.mark.parametrize(
    ("project", "lock", "keys", "is_refused"),
    [
        (POETRY, "poetry.lock", INSTALL, True),
        (LAB, "Pipfile.lock", INSTALL, True),
        (LAB, "pdm.lock", f"requirements = '{TOML}'", True),
        (POETRY, "poetry.lock", PIP + INSTALL, False),
        (POETRY, "poetry.lock", f"{INSTALL}setup = 'sh prepare.sh'", False),
        (POETRY.replace("^1", "1.2"), "poetry.lock", INSTALL, False),
        ("[project]\nname = 'lab'\ndependencies = ['tiny==1']", "pdm.lock", INSTALL, False),
        ("[project]\nname = 'lab'", "pdm.lock", INSTALL, False),
    ],
)
def test_another_tools_lock_is_refused_only_if_nodes_would_choose_the_versions_anew(
    project, lock, keys, is_refused
):
    write(Path(), {TOML: project, lock: ""})

    assert [lock in text for text in hazards(keys)] == [True] * is_refused


def test_init_says_how_to_export_a_lock_and_following_that_gives_a_valid_file(capsys):
    Path(TXT).unlink()
    write(Path(), {TOML: POETRY, "poetry.lock": ""})

    main(["init", "--host", "gpu1", "--outputs", "model.pt", "--", "python", "train.py"])

    said = capsys.readouterr()
    assert "cannot run yet" in said.out
    assert said.err.count(f"poetry export --without-hashes -o {TXT}") == 1
    assert f'write requirements = "{TXT}"' in said.err

    file = Path("cluster.toml")
    write(Path(), {TXT: 'tiny==1.0 ; python_version >= "3.9"'})
    file.write_text(file.read_text().replace("\ninstall =", f"\n{PIP}install ="))

    assert main(["validate", "--strict"]) == 0
