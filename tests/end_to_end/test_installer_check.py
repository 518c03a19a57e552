"""Before the start, the user hears whether hosts can get an installer, and of a channel's terms."""

import venv

import pytest

from cluster_reconciler import load_shape
from cluster_reconciler.actors.runs.doctor.doctor import diagnose
from tests.kits.node_python import node_python
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.wheels import wheel

pytestmark = pytest.mark.process


def loaded(folder, keys, conda="dependencies: [jq]"):
    (folder / "environment.yml").write_text(conda)
    (folder / "requirements.txt").write_text("tiny")
    (folder / "setup.py").write_text("from setuptools import setup; setup()")
    bare = f"env.HOME = '{folder}/home'\nenv.PATH = '/usr/bin:/bin'"
    (folder / "cluster.toml").write_text(f"[groups.w]\ncommand = 'true'\n{bare}\n{keys}")
    return load_shape(str(folder / "cluster.toml"))


def finding_of(shape):
    findings = (one for provider in diagnose(shape).providers for one in provider.findings)
    [finding] = (one for one in findings if one.topic.startswith("installer"))
    return f"{finding.level}: {finding.text}"


@pytest.mark.parametrize("key", ["requirements = 'requirements.txt'", "copy = '.'\ninstall = '.'"])
def test_a_python_without_pip_and_venv_is_an_error(user, key):
    venv.create(user.folder / "bare", symlinks=True)
    [site] = user.folder.glob("bare/lib/*/site-packages")
    (site / "debian.pth").write_text("import sys; sys.modules['ensurepip'] = None\n")
    python = user.folder / "bare/bin/python"

    said = finding_of(loaded(user.folder, f"{key}\nenv.CLUSTER_RECONCILER_PYTHON = '{python}'"))

    assert said == f"error: on this machine, {python} has no pip and the machine no uv"


@pytest.mark.server
def test_an_ssh_host_without_conda_needs_an_index_and_gets_nothing_installed(user):
    with Lab(user.folder / "lab", QUICK) as lab:
        lab.host()
        shape = loaded(
            user.folder,
            "requirements = 'environment.yml'\nprovider = 'lab'\n"
            f"env.CLUSTER_RECONCILER_PYTHON = '{node_python()}'\n"
            f"env.PIP_NO_INDEX = '1'\nenv.PIP_FIND_LINKS = '{user.folder}/wheels'\n"
            "[providers.lab]\nkind = 'ssh'\nhosts = ['h0']\nssh_config = 'lab/config'\n"
            f"state_dir = '{user.folder}/far'",
        )
        assert finding_of(shape).startswith("error: on h0, micromamba is missing")

        wheel(user.folder / "wheels", "py_rattler", "0.25")

        assert finding_of(shape).startswith("ok: on h0, the first node will install micromamba")
    assert not (user.folder / "far/environments").exists() and not (user.folder / "home").exists()


@pytest.mark.parametrize(
    ("text", "has_terms"),
    [
        ("channels: [pytorch, defaults]\ndependencies: [jq]", True),
        ("dependencies: ['defaults::jq']", True),
        ("channels: [conda-forge, nodefaults]\ndependencies: [jq]", False),
    ],
)
def test_a_file_that_names_defaults_gets_a_notice_that_passes_strict(user, text, has_terms):
    loaded(user.folder, "requirements = 'environment.yml'", text)

    said = " ".join(user("validate --strict").split())

    assert ("terms of service" in said) == has_terms
