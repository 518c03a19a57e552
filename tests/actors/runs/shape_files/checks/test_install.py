"""The key `install`, from a shape file to the spec of a node."""

import shutil
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from cluster_reconciler import ClusterExecutor, Group, ShapeFileError
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from cluster_reconciler.executors.own_packages.versions import version_from_git
from cluster_reconciler.executors.providers.slurm import SlurmProvider
from cluster_reconciler.executors.providers.vast.pins import shape_to_rent
from cluster_reconciler.executors.sources import requirements
from cluster_reconciler.messages.records import command_digest

LAB = """[project]
name = "lab"
optional-dependencies = { train = ["torch==2.13.0"], Long_Name = [] }
scripts = { lab-train = "lab:main" }
"""
WORKSPACE = {
    "pyproject.toml": """[project]
name = "lab"
dependencies = ["a"]
optional-dependencies.x = ["b"]
[tool.uv]
workspace.members = ["libs/*"]
sources = { a.workspace = true, b.workspace = true }
""",
    "libs/a/pyproject.toml": '[project]\nname = "a"\n',
    "libs/b/pyproject.toml": '[project]\nname = "b"\n',
    "uv.lock": """requires-python = ">=3.9"
[[package]]
name = "a"
source = { editable = "libs/a" }
[[package]]
name = "b"
source = { editable = "libs/b" }
[[package]]
name = "lab"
source = { editable = "." }
dependencies = [{ name = "a" }]
optional-dependencies.x = [{ name = "b" }]
""",
}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    folder = tmp_path / "project"
    folder.mkdir()
    monkeypatch.chdir(folder)
    write({"pyproject.toml": LAB, "sub/setup.py": "raise SystemExit('the backend has run')"})
    return folder


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def group(**keys):
    return Group("w", **{"command": "true", "restart": "never", "copy": ".", **keys})


def installed(**keys):
    return group(**keys).boot.lifecycle.install


def loading(keys):
    write({"cluster.toml": f'[groups.w]\ncopy = "."\nrestart = "never"\n{keys}'})
    return load("cluster.toml")


def notices(keys):
    result = loading(keys)
    assert not result.faults
    return "\n".join(caution.text for caution in result.cautions)


def git(*words):
    user = "-c", "user.name=a", "-c", "user.email=a@example.org"
    return subprocess.check_output(["git", *user, *words], text=True).strip()


@pytest.mark.parametrize(
    ("install", "expected"),
    [
        ("./[train, long_name]", (".[long-name,train]",)),
        ([".", Path("sub"), ".[train]", "./sub/[any]"], (".[train]", "sub[any]")),
        ("", ()),
    ],
)
def test_each_package_is_installed_once_however_it_is_spelt(install, expected):
    assert installed(install=install) == expected


@pytest.mark.parametrize(
    ("file", "line", "expected"),
    [
        ("r.txt", "-e .", "."),
        ("r.txt", ".  # ours", "."),
        ("r.txt", '--editable=".[train]"', ".[train]"),
        ("r.txt", "-e file:.#egg=lab", "."),
        ("r.txt", "lab[train] @ file://{project}", ".[train]"),
        ("r.txt", "./sub", "sub"),
        ("r.txt", "-e sub", "sub"),
        ("docs/r.txt", "-e ..", "."),
        ("needs/r.txt", "-e .", "."),
        ("needs/ci/r.txt", "sub/", "sub"),
        ("sub/r.txt", "-e .", "sub"),
        ("env.yml", "dependencies:\n- pip:\n  - -e .[train]", ".[train]"),
    ],
)
def test_a_folder_in_a_file_for_pip_or_conda_means_install(project, file, line, expected):
    write({file: line.format(project=project)})

    assert installed(requirements=file) == (expected,)
    assert not any(
        requirements.pip_requirement_lines(requirements.pack_requirements(str(project / file)))
    )


@pytest.mark.parametrize(
    ("install", "expected"),
    [
        ("", (".", "libs/a")),
        (".[x]", (".[x]", "libs/a", "libs/b")),
        ("libs/b", (".", "libs/b", "libs/a")),
    ],
)
def test_a_workspace_installs_its_project_first_and_the_members_that_are_needed(install, expected):
    write(WORKSPACE)

    assert installed(requirements="pyproject.toml", install=install) == expected


def test_a_lock_that_lacks_a_new_dependency_of_a_member_is_refused():
    write(WORKSPACE | {"libs/a/pyproject.toml": '[project]\nname = "a"\ndependencies = ["six"]'})

    with pytest.raises(ShapeFileError, match=r"six \(of libs/a\).*uv lock"):
        group(requirements="pyproject.toml")


def test_a_workspace_without_its_lock_gets_a_notice():
    write(WORKSPACE)

    assert "so a may come from the default index" in notices('command = "true"\ninstall = "."')
    assert "uv.lock is not read" in notices('command = "true"\ninstall = [".", "libs/a"]')
    Path("uv.lock").unlink()
    assert not notices('command = "true"\ninstall = [".", "libs/a"]')


@pytest.mark.parametrize(
    ("keys", "advice"),
    [
        ({"copy": ""}, 'add copy = "."'),
        ({"copy": "", "workdir": "."}, "in place of workdir"),
        ({"provider": "docker", "image": "python"}, 'setup = "pip install -e ."'),
        ({"install": "..", "copy": "sub"}, "outside the folder of `copy`"),
        ({"install": "numpy"}, "list other packages in `requirements`"),
        ({"install": "scripts"}, "no setup.py"),
        ({"install": "old"}, "only a setup.cfg.*put an empty pyproject.toml"),
        ({"install": "third/python"}, "git submodule update"),
        ({"install": "ignored/a"}, "left out of the copy"),
        ({"install": "sub", "outputs": "sub"}, "left out of the copy"),
        ({"install": ".[trian]"}, 'no extra "trian".*train'),
        ({"install": "a\0"}, "NUL"),
        ({"install": 1}, "install"),
        ({"requirements": "sub/setup.py"}, 'write install = "sub" in place of'),
        ({"requirements": "sub/setup.py", "copy": "", "install": []}, '"sub" and copy = "."'),
        ({"requirements": "sub/setup.py", "copy": "", "workdir": ".", "install": []}, "PYTHONPATH"),
        ({"requirements": "old/setup.cfg", "install": []}, "PYTHONPATH"),
    ],
)
def test_what_no_node_could_install_is_refused_with_a_remedy(keys, advice):
    write({".gitignore": "ignored", "ignored/a/pyproject.toml": LAB})
    write({".gitmodules": "\tpath = third\n", "scripts/pyproject.toml": "[tool.ruff]"})
    write({"old/setup.cfg": "[metadata]\nname = old"})

    with pytest.raises(ShapeFileError, match=advice):
        group(**{"install": ".", **keys})


@pytest.mark.parametrize(
    ("toml", "remedy"),
    [(LAB, 'write install = "."'), ("", "set env.PYTHONPATH")],
    ids=["package", "scripts"],
)
def test_a_project_that_requires_itself_from_git_is_told_to_use_install_only_if_it_can(
    toml, remedy
):
    line = "lab @ git+https://example.org/a/lab"
    write({"pyproject.toml": toml, "lab/__init__.py": "", "r.txt": line})

    assert f"remove it, and {remedy}" in notices('command = "true"\nrequirements = "r.txt"')


def test_a_group_with_workdir_is_not_told_to_install_an_extra():
    write({"r.txt": "numpy"})
    keys = 'command = "uv run --extra train a.py"\nrequirements = "r.txt"\nworkdir = "."'
    write({"cluster.toml": f"[groups.w]\n{keys}"})

    texts = [caution.text for caution in load("cluster.toml").cautions]

    [text] = [text for text in texts if "adds no extras" in text]
    assert "install =" not in text


@pytest.mark.parametrize("keys", [{"install": "."}, {"requirements": "r.txt"}])
def test_an_executor_refuses_to_install_a_folder(keys):
    write({"r.txt": "-e ."})

    with pytest.raises((ValueError, ShapeFileError), match="PYTHONPATH"):
        ClusterExecutor(copy=".", **keys)


def test_a_project_that_is_no_package_gets_no_advice_to_install_it_as_it_is():
    write({"pyproject.toml": f"{LAB}dependencies = []", "data/a": "", "configs/a": ""})

    said = notices('command = "lab-train; uv run --extra train t"\nrequirements = "pyproject.toml"')

    assert "python -m" in said and "run `uv lock`, and" in said
    assert installed(requirements="pyproject.toml", install="sub") == ("sub",)


def test_a_build_on_the_login_node_is_refused():
    keys = 'command = "true"\ninstall = "."\nprovider = "slurm"\n'

    [fault] = loading(f"{keys}[providers.slurm]\nbuild_on_login = true").faults

    assert "build_on_login" in str(fault)


def test_a_programs_own_slurm_provider_refuses_that_too():
    with closing(SlurmProvider(build_on_login=True)) as provider:
        assert "env.PYTHONPATH" in provider.refuses(group(install="."))
        assert provider.refuses(group()) is None


def test_a_damaged_project_gets_a_notice_before_any_machine_is_asked():
    write({"pyproject.toml": f"{LAB}version ="})

    assert "is not valid TOML" in notices('command = "true"\ninstall = "."')


def test_each_listed_provider_adds_the_folders_of_its_own_requirements():
    write({"r.txt": "-e sub"})
    keys = 'command = "true"\ninstall = "."\nprovider = ["ssh", "process"]\n'

    result = loading(f'{keys}[providers.ssh]\nhosts = ["a"]\nrequirements = "r.txt"')

    each = result.loaded.shape.on_each_provider()
    assert [one.boot.lifecycle.install for one in each] == [(".", "sub"), (".",)]


def test_install_in_the_table_of_a_plug_in_stays_its_argument():
    table = '[providers.mine]\nkind = "mine:Cloud"\ninstall = "drivers"'

    loaded = loading(f'command = "true"\nprovider = "mine"\n{table}').loaded

    assert loaded.shape.groups[0].boot.lifecycle.install == ()
    assert "drivers" in loaded.providers["mine"].arguments.values()


def test_the_key_changes_the_work_but_a_moved_project_does_not(project):
    moved = shutil.copytree(project, project.with_name("moved"))
    groups = [group(), group(install="."), group(install=".[train]")]

    digests = [command_digest(one.boot, "") for one in groups]

    assert len({*digests}) == 3
    assert command_digest(group(install=".", copy=moved).boot, "") == digests[1]


def test_a_rented_machine_must_suit_the_torch_that_the_package_pins():
    job = group(install=".[train]")

    assert float(shape_to_rent(job.shape, job.boot).options["pinned_cuda"]) == 13


@pytest.mark.parametrize(
    "files",
    [
        {"pyproject.toml": LAB},
        {"setup.cfg": "[options.entry_points]\nconsole_scripts =\n  lab-train = lab:main"},
        {"setup.py": "setup(entry_points={'console_scripts': ['lab-train=lab.cli:main']})"},
    ],
)
def test_a_program_of_the_project_gets_a_notice_unless_it_is_installed(files):
    write({"pyproject.toml": "[project]\nname = 'lab'", **files})

    assert 'add install = "."' in notices('command = "mkdir a && SEED=1 lab-train --lr 1"')
    assert not notices('command = "lab-train"\ninstall = "."')
    assert not notices('command = "lab-train"\nsetup = "pip install ."')
    assert not notices('command = "echo lab-train"')


def test_uv_run_with_an_extra_gets_a_notice_unless_that_is_installed():
    command = 'command = "uv run --extra train t.py --extra own"\n'

    assert 'write install = ".[train]"' in notices(f'{command}install = "."')
    assert not notices(f'{command}install = ".[train]"')


@pytest.mark.parametrize(
    ("tag", "tagged", "later"),
    [
        ("v1.2.9", "1.2.9", "1.2.10.dev1"),
        ("lab-2.0rc1", "2.0rc1", "2.0rc2.dev1"),
        ("3.0.dev0", "3.0.dev0", "3.0.dev1"),
        ("paper", "0.1.dev1", "0.1.dev2"),
    ],
)
@pytest.mark.process
def test_the_version_follows_git_and_changes_no_spec(tag, tagged, later):
    git("init", "-q")
    assert version_from_git(".", ".") == ""
    git("commit", "--allow-empty", "-m", "first")
    git("tag", tag)
    assert version_from_git(".", ".").partition("+")[0] == tagged
    before = group(install=".")

    git("commit", "--allow-empty", "-m", "second")

    assert version_from_git(".", "sub") == f"{later}+g{git('rev-parse', '--short=9', 'HEAD')}"
    assert group(install=".") == before


def test_an_index_of_poetry_is_noticed_until_the_group_names_one():
    source = '[[tool.poetry.source]]\nname = "corp"\nurl = "https://h"'
    write({"pyproject.toml": LAB + source, "r.txt": "--extra-index-url https://h"})
    keys = 'command = "true"\ninstall = "."\n'

    assert "[[tool.poetry.source]]" in notices(keys)
    assert not notices(keys + 'env.PIP_INDEX_URL = "https://h"')
    assert not notices(keys + 'requirements = "r.txt"')


def test_true_is_answered_with_the_folder_to_write():
    [fault] = loading('command = "true"\ninstall = true').faults

    assert 'install = "."' in str(fault)
