"""A notice if local nodes would import from the folder of `copy` itself."""

import json

import pytest

from cluster_reconciler import Group
from tests.kits.cli.shape_file_kit import read
from tests.kits.log_kit import logged

SITE = "venv/lib/python3.11/site-packages"


@pytest.fixture
def project(tmp_path, monkeypatch):
    """With its virtual environment, which is active."""
    for folder in ("src", "venv/bin", f"{SITE}/mine-1.dist-info"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "venv/pyvenv.cfg").touch()
    (tmp_path / "venv/bin/python").touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "venv/bin"), prepend=":")
    return tmp_path


def notices(project, providers=(), **keys):
    group = {"copy": str(project), "command": "python train.py", **keys}
    loading = read(json.dumps({"providers": dict(providers), "groups": {"w": group}}), "json")
    assert loading.loaded
    return [one.text for one in loading.cautions if one.is_notice]


@pytest.mark.parametrize("line", ["{}/src", "import finder; finder.install()"])
def test_validation_suggests_setting_pythonpath_when_the_project_is_installed_in_editable_mode(
    project, line
):
    (project / SITE / "__editable__.mine-1.pth").write_text(line.format(project))
    record = {"url": project.as_uri(), "dir_info": {"editable": True}}
    (project / SITE / "mine-1.dist-info/direct_url.json").write_text(json.dumps(record))

    [notice] = notices(project)

    assert "has an editable install of" in notice
    assert notice.endswith("""set PYTHONPATH = "src" in the group's env""")
    assert notices(project, env={"PYTHONPATH": "src"}) == []


def test_validation_looks_for_editable_installs_only_in_the_python_environment_that_nodes_use(
    project, monkeypatch
):
    (project / SITE / "mine.pth").write_text(f"{project}/src\n")

    assert notices(project, command="uv run train.py") == []
    assert notices(project, {"far": {"kind": "ssh", "hosts": ["a"]}}, provider="far") == []
    monkeypatch.setenv("PATH", str(project))
    assert notices(project) == []
    assert len(notices(project, command=f"{project}/venv/bin/python train.py")) == 1


def test_pth_entries_outside_the_project_or_inside_site_packages_cause_no_editable_install_warning(
    project,
):
    (project / SITE / "other.pth").write_text(f"{project}-other\n{project}/{SITE}/inner\n")

    assert notices(project) == []


def test_validation_warns_when_nodes_inherit_a_pythonpath_that_contains_the_project_folder(
    project, monkeypatch
):
    monkeypatch.setenv("PYTHONPATH", f"/lib:{project}")
    assert notices(project) == []

    [notice] = notices(project, env={"PYTHONPATH": "plain-env:PYTHONPATH"})

    assert notice.startswith("PYTHONPATH names") and 'set PYTHONPATH = "."' in notice


@pytest.mark.filterwarnings("error")
def test_defining_a_group_in_python_logs_a_warning_if_the_copied_project_has_an_editable_install(
    project,
):
    (project / SITE / "mine.pth").write_text(f"{project}/src\n")

    with logged("WARNING") as lines:
        Group("w", copy=project, command="python train.py")

    assert ["has an editable install of" in line for line in lines] == [True]
