"""A node with `copy` imports its copy, although Python's path leads to the original folder."""

import json
import subprocess
import sys

import pytest

from cluster_reconciler import ClusterExecutor, Group, up
from cluster_reconciler.actors.interfaces.cli.exit_codes import JOBS_FAILED
from tests.kits.variants import proofs
from tests.kits.wheels import UV

pytestmark = pytest.mark.process

PACKAGE = """from lab._version import VERSION
from lab.parts.word import WORD
def main(): print(WORD, VERSION)
"""
PROJECT = """[build-system]
requires = ["{}"]
build-backend = "{}"
[project]
name = "lab"
version = "1"
scripts.lab = "lab:main"
"""
SETUPTOOLS = PROJECT.format("setuptools", "setuptools.build_meta")
SHOW = "python3 -c 'import lab; lab.main()'"


def write_project(folder, source="src"):
    """Write the package `lab`, whose `_version.py` Git ignores.  Return the package's folder."""
    package = folder / source / "lab"
    (package / "parts").mkdir(parents=True)
    (package / "__init__.py").write_text(PACKAGE)
    (package / "_version.py").write_text("VERSION = 7")
    (package / "parts/__init__.py").touch()
    (package / "parts/word.py").write_text("WORD = 'copied'")
    (folder / ".gitignore").write_text("_version.py\n*.so\n*.bin\n.venv\n*.egg-info\nbuild\n")
    subprocess.run(["git", "init", "-q", folder], check=True)
    return package


def editing(package):
    """Return a command that edits the original, as a user does while a job is queued."""
    return f"echo \"WORD = 'edited later'\" >{package}/parts/word.py"


def run_job(user, command, code=0, **keys):
    """Return what the command has printed on stdout, and what `up` has said."""
    group = {"copy": "project", "command": f"({command}) >>seen", "outputs": ["seen"], **keys}
    (user.folder / "shape.json").write_text(json.dumps({"groups": {"w": {"retries": 0, **group}}}))
    said = user("up shape.json", code)
    return (user.folder / "outputs/w-0/seen").read_text().splitlines(), said + user("logs")


@pytest.mark.server
@pytest.mark.parametrize(
    ("source", "project", "options"),
    [
        pytest.param(".", SETUPTOOLS, [], id="setuptools-finder"),
        *proofs(
            ("src", SETUPTOOLS, []),
            ("src", SETUPTOOLS, ["-C", "editable_mode=strict"]),
            ("src", PROJECT.format("hatchling", "hatchling.build"), []),
            ("src", PROJECT.format("uv_build", "uv_build"), []),
        ),
    ],
)
def test_every_python_of_a_node_imports_the_copy_of_an_editable_install(
    user, source, project, options
):
    folder = user.folder / "project"
    package, venv = write_project(folder, source), folder / ".venv"
    (folder / "pyproject.toml").write_text(project)
    subprocess.run([UV, "venv", "-qp", sys.executable, venv], check=True)
    subprocess.run([UV, "pip", "install", "-qp", venv, "-e", folder, *options], check=True)
    child = f"import subprocess; subprocess.run('{venv}/bin/lab')"

    seen, _ = run_job(
        user,
        f'{venv}/bin/lab; {venv}/bin/python -c "{child}"; cd /; {venv}/bin/{SHOW}',
        setup=f"{editing(package)}; {venv}/bin/lab >seen",
    )

    assert seen == ["copied 7"] * 4


@pytest.mark.parametrize("copy", ["project", "project/src", "project/src/lab/parts"])
def test_an_absolute_pythonpath_leads_to_the_copy(user, copy):
    package = write_project(user.folder / "project")
    (user.folder / "link").symlink_to(package.parent)

    seen, _ = run_job(
        user, f"{editing(package)}; {SHOW}", copy=copy, env={"PYTHONPATH": f"{user.folder}/link"}
    )

    assert seen == ["copied 7"]


def test_a_group_in_python_imports_a_package_that_was_deleted_since(user):
    package = write_project(user.folder / "project")
    (package / "__init__.py").write_text("def main(): print('copied')")
    command, env = f"rm -r {package}; {SHOW} >seen", {"PYTHONPATH": str(package.parent)}

    up([Group("w", command=command, copy="project", outputs=["seen"], env=env)], name="a").wait()

    assert (user.folder / "outputs/w-0/seen").read_text() == "copied\n"


def test_a_call_imports_the_copy(user):
    package = write_project(user.folder / "project")

    edit_and_import = f"__import__('os').system({editing(package)!r}) or __import__('lab').WORD"

    with ClusterExecutor(copy="project", env={"PYTHONPATH": str(package.parent)}) as pool:
        assert pool.submit(eval, edit_and_import).result() == "copied"


def test_exec_imports_the_copy(user):
    package = write_project(user.folder / "project")
    user.write(count=1, more=f'copy = "project"\nenv.PYTHONPATH = "{package.parent}"')
    user("up -d")
    (package / "parts/word.py").write_text("WORD = 'edited later'")

    assert "copied 7" in user(f"exec w-0 -- {SHOW}")


def test_a_project_that_is_not_installed_gets_no_module_from_the_original(user):
    write_project(user.folder / "project", ".")

    _, said = run_job(user, SHOW, JOBS_FAILED)

    assert "No module named 'lab._version'" in said


def test_a_job_can_look_for_a_module_after_its_current_folder_was_deleted(user):
    write_project(user.folder / "project")
    script = "import os, importlib.util as u; os.rmdir('../gone'); print(u.find_spec('absent'))"

    seen, _ = run_job(user, f'mkdir gone; cd gone; python3 -c "{script}"')

    assert seen == ["None"]


def test_the_users_own_sitecustomize_and_other_folders_still_work(user):
    package = write_project(user.folder / "project")
    (user.folder / "tools").mkdir()
    (user.folder / "tools/sitecustomize.py").write_text("print('customized')")

    seen, _ = run_job(user, SHOW, env={"PYTHONPATH": f"{user.folder}/tools:{package.parent}"})

    assert seen == ["customized", "copied 7"]


def test_a_package_whose_compiled_file_is_not_copied_comes_from_the_original(user):
    package = write_project(user.folder / "project")
    (package / "parts/fast.so").touch()

    seen, said = run_job(
        user, f"{editing(package)}; {SHOW}", env={"PYTHONPATH": str(package.parent)}
    )

    assert seen == ["edited later 7"]
    assert f"the copy lacks {package}/parts/fast.so, so lab is imported from" in said


def test_a_job_that_misses_an_ignored_data_file_is_told_how_to_import_the_original(user):
    package = write_project(user.folder / "project")
    (package / "table.bin").write_text("table")
    command = "python3 -c \"import lab; print(open(lab.__path__[0] + '/table.bin').read())\""
    env = {"PYTHONPATH": str(package.parent)}

    _, said = run_job(user, command, JOBS_FAILED, env=env)
    seen, _ = run_job(user, command, env=env | {"CLUSTER_RECONCILER_IMPORTS": "original"})

    assert 'env.CLUSTER_RECONCILER_IMPORTS = "original"' in said
    assert seen == ["table"]
