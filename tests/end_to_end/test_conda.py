"""An `environment.yml` gives real nodes a conda environment, built by the real micromamba."""

import json
import os
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from cluster_reconciler import ClusterExecutor
from cluster_reconciler.actors.interfaces.cli.exit_codes import JOBS_FAILED
from cluster_reconciler.executors.node.environments import conda, software
from cluster_reconciler.executors.node.environments.marker import BuildFailed
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from tests.kits.clouds.vast_kit import project_at_vast
from tests.kits.conda_channel import GREETING, micromamba, write_environment
from tests.kits.lab_project import write_lab
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.wheels import UV, write_requirements

pytestmark = pytest.mark.process

KEY = "requirements = 'environment.yml'\n"
JOB = "command = 'greet >seen'\nrestart = 'never'\noutputs = ['seen']\n"
CHECK = "greet | grep 'script package file'"


@pytest.fixture(autouse=True)
def project(user, monkeypatch):
    """The nodes have a home of their own, whose micromamba is not on the PATH."""
    write_environment(user.folder)
    (user.folder / ".local/bin").mkdir(parents=True)
    (user.folder / ".local/bin/micromamba").symlink_to(micromamba())
    monkeypatch.setenv("HOME", str(user.folder))
    monkeypatch.setenv("PATH", "/usr/bin:/bin:/usr/sbin:/sbin")
    for name in "MAMBA_EXE", "CONDA_EXE", "SSH_AUTH_SOCK":
        monkeypatch.setenv(name, "")


def write(user, keys):
    (user.folder / "cluster.toml").write_text(f'name = "job"\n[groups.w]\n{KEY}{keys}')


def seen(folder):
    return [file.read_text() for file in sorted(folder.glob("outputs/*/seen"))]


def reports():
    return {file.resolve() for file in default_state_dir().glob("environments/*/software.json")}


def test_tasks_and_later_runs_share_an_environment_without_python_until_it_is_changed(user):
    # given two tasks that start at once, of a user who has an environment of their own
    registered = user.folder / ".conda/environments.txt"
    registered.parent.mkdir()
    registered.write_text("/envs/mine\n")
    write(user, f'{JOB}count = 2\nsetup = "{CHECK}"\nverify = ["{CHECK}"]')
    user("up")
    [report] = reports()
    assert seen(user.folder) == [GREETING] * 2
    assert json.loads(report.read_text()) == {
        "python": None,
        "packages": {"conda:greet": "1.0=h0"},
        "requested": ["conda:greet"],
    }
    assert registered.read_text() == "/envs/mine\n"

    # when the group has variables, then the script sees them, and they outrank the file's
    write(user, f"{JOB}env = {{ N = '2', OF_FILE = 'group' }}")
    user("up")
    assert seen(user.folder)[0] == "script2 package group\n" and reports() == {report}

    # when a package was removed, then another environment is built
    (report.parent / "conda-meta/greet-1.0-h0.json").unlink()
    user("up")
    assert len(reports()) == 2


def test_exec_has_the_environment_although_the_login_shell_activates_another(user):
    (user.folder / "login").write_text('export PATH=/usr/bin:/bin CONDA_PREFIX=/base; exec sh "$@"')
    shell = f"shell = 'sh {user.folder}/login'"
    write(user, f"command = 'greet; exec sleep 300'\nready.output = 'script package'\n{shell}")

    user("up -d")

    [report] = reports()
    assert user("exec w-0 -- greet") == GREETING
    assert user("exec w-0 -- printenv CONDA_PREFIX") == f"{report.parent}\n"
    user("down")


def test_an_activation_script_that_exits_with_0_is_no_success(user):
    write(user, "command = 'greet'\nrestart = 'never'\nenv.GIVE_UP = '1'")

    assert "has ended the shell" in " ".join(user("up", JOBS_FAILED).split())


def test_a_build_of_another_system_fails_with_the_package_and_a_remedy(user):
    write_environment(user.folder, "greet=1.0=osx_0")
    write(user, JOB)

    said = " ".join(user("up", JOBS_FAILED).split())

    assert "osx_0 does not exist" in said and "--from-history" in said and not reports()


def test_a_selector_chooses_the_packages_of_the_nodes_system(user):
    write_environment(user.folder, "sel(unix): greet\n- sel(win): missing")
    write(user, JOB)

    user("up")

    assert seen(user.folder) == [GREETING]


@pytest.mark.parametrize(
    ("channel", "path", "version"),
    [
        ("conda-forge", "conda-forge", "1=h0"),
        ("bioconda", "mirror/bioconda", "bioconda::1=h0"),
        ("lab/label/dev", "t/secret/lab/label/dev", "lab/label/dev::1=h0"),
        ("conda-forge", "pkgs/main", "defaults::1=h0"),
        ("https://channels.example/lab", "lab", "1=h0"),
    ],
)
def test_the_report_names_a_channel_but_not_its_address(tmp_path, channel, path, version):
    (tmp_path / "conda-meta").mkdir()
    url = f"https://channels.example/{path}/noarch/b-c-1-h0.conda"
    (tmp_path / "conda-meta/b-c-1-h0.json").write_text(json.dumps({"url": url}))
    conda._save_channel_names(str(tmp_path), [], [f"{channel}::b-c"])

    software.write_version_report(str(tmp_path), None, set())

    packages = json.loads((tmp_path / "software.json").read_text())["packages"]
    assert packages == {"conda:b-c": version}


@pytest.mark.parametrize(
    ("channels", "start"),
    [
        (["lab", "nodefaults"], "create --override-channels --channel=lab greet"),
        (["lab"], "env create --file"),
        (["https://channels.example/t/secret/lab", "nodefaults"], "env create --file"),
    ],
)
def test_conda_gets_nodefaults_as_an_option_but_no_token(tmp_path, monkeypatch, channels, start):
    monkeypatch.chdir(tmp_path)

    arguments = conda._arguments_for_create("/bin/conda", channels, ["greet"])

    assert " ".join(arguments).startswith(start)


@pytest.mark.parametrize(
    "output",
    [
        "Channels:\nUnavailableInvalidChannel: the cause\nadvice",
        "error unsolved\n" + "\u2502 a would require\n" * 9 + "the cause",
    ],
    ids=["conda", "mamba"],
)
def test_a_failure_quotes_the_cause_from_long_output(output):
    with pytest.raises(BuildFailed, match="the cause"):
        conda.run_installer("sh", "-c", 'echo "$0"; exit 1', output, error_start=conda._ERROR)


@pytest.mark.parametrize(
    "output",
    [
        "Retry(total=0,) connection broken by 'x'\nCondaHTTPError: HTTP 000 CONNECTION FAILED",
        "critical libmamba Multiple errors occurred:\n  Download error (7) Could not connect",
    ],
    ids=["conda", "mamba"],
)
def test_an_unreachable_channel_on_slurm_names_the_key_once(tmp_path, monkeypatch, output):
    installer = tmp_path / "installer"
    installer.write_text(f'#!/bin/sh\necho "{output}"; exit 1')
    installer.chmod(0o755)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CONDA_EXE", str(installer))
    monkeypatch.setenv("SLURM_JOB_ID", "1")
    monkeypatch.setenv("CLUSTER_RECONCILER_TOOLS", f"{tmp_path}/tools")

    with pytest.raises(BuildFailed, match="index was not reached") as failure:
        conda.create_conda_environment(f"{tmp_path}/made", ["lab"], ["greet"])

    assert str(failure.value).count("build_on_login") == 1


@pytest.mark.server
def test_each_task_on_a_reused_ssh_host_has_the_environment(user):
    with Lab(user.folder / "lab", QUICK) as lab:
        lab.host()
        write(
            user,
            f"{JOB}count = 2\nreuse = true\nparallel = 1\nprovider = 'lab'\n"
            "[providers.lab]\nkind = 'ssh'\nhosts = ['h0']\nssh_config = 'lab/config'\n"
            f"state_dir = '{user.folder}/far'\nenv.HOME = '{user.folder}'",
        )

        user("up")

    assert seen(user.folder) == [GREETING] * 2


@pytest.mark.server
def test_a_rented_machine_builds_the_environment(tmp_path):
    (tmp_path / "vast").mkdir()
    with (
        TemporaryDirectory(dir="/var/tmp") as image,  # The machine has a /tmp of its own.
        project_at_vast(tmp_path / "vast", speed=20, load=0.1, lag=0.1) as project,
    ):
        write_environment(Path(image))
        shutil.copy(f"{image}/environment.yml", project.folder)
        installer = f"env.MAMBA_EXE = '{shutil.copy(micromamba(), image)}'\n"
        project.write(f"image = 'pytorch/pytorch'\n{installer}{JOB}", provider=KEY)

        code, said = project.run("up")

        assert code == 0, said
        assert seen(project.folder) == [GREETING]


@pytest.mark.server
@pytest.mark.timeout(900)
def test_a_call_gets_packages_from_conda_forge_and_pip_and_a_job_also_its_project(user):
    python = "{}.{}".format(*sys.version_info)
    write_requirements(user.folder)
    (user.folder / "environment.yml").write_text(
        f"channels: [conda-forge, 'file://{user.folder}/channel', nodefaults]\n"
        f"dependencies: [python={python}, jq, greet, pip: [-r requirements.txt]]\n"
        "variables: {OF_FILE: file}\n"
    )
    endings = "_PROXY", "_CA_BUNDLE", "_CERT_FILE"
    network = {name: f"env:{name}" for name in os.environ if name.upper().endswith(endings)}
    code = "__import__('tiny').VERSION, __import__('subprocess').getoutput('greet; jq -n 6+1')"

    with ClusterExecutor(requirements=user.folder / "environment.yml", env=network) as pool:
        assert pool.submit(eval, code).result() == ("1.0", f"{GREETING}7")

    [report] = (json.loads(file.read_text()) for file in reports())
    assert report["python"].startswith(f"{python}.") and report["packages"]["tiny"] == "1.0"
    assert [name for name in report["packages"] if not name.startswith("conda:")] == ["tiny"]
    assert report["requested"] == ["conda:greet", "conda:jq", "conda:python", "tiny"]

    # when a job's file also has `-e .`; in a test of its own, it would download all that again
    write_lab(user.folder / "code")
    write_requirements(user.folder / "code")
    (user.folder / ".local/bin/uv").symlink_to(UV)
    text = (user.folder / "environment.yml").read_text()
    (user.folder / "code/environment.yml").write_text(text.replace(".txt]", ".txt, -e .]"))
    keys = "copy = 'code'\nrequirements = 'code/environment.yml'\n"
    keys += "".join(f"env.{name} = '{value}'\n" for name, value in network.items())
    keys += JOB.replace("greet", "(greet; lab-train)")
    (user.folder / "cluster.toml").write_text(f"[groups.w]\n{keys}")
    user("up")

    # then
    assert seen(user.folder) == [f"{GREETING}first 1.0\n"]
