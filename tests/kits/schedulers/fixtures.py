"""A cluster for each module: tests elsewhere count the children of this process.

`slurm` and `kubernetes` put its clients on PATH, give the test a HOME and a state directory of its
own, and remove what it has left.
"""

import pytest

from tests.kits.schedulers.kubernetes_cluster import Kubernetes
from tests.kits.schedulers.slurm_cluster import Slurm


@pytest.fixture(autouse=True)
def no_settings_of_the_user(monkeypatch, tmp_path_factory):
    """No client may find a real cluster.  Without a file, Slurm's would ask the DNS."""
    home = tmp_path_factory.mktemp("home")
    for name in ("HOME", "XDG_STATE_HOME"):
        monkeypatch.setenv(name, str(home))
    for name in ("KUBECONFIG", "SLURM_CONF"):
        (home / name).touch()
        monkeypatch.setenv(name, str(home / name))
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)


@pytest.fixture(scope="module")
def running_slurm(tmp_path_factory, request):
    """A module can give arguments for it, as in `SLURM = {"hosts": 3}`."""
    options = getattr(request.module, "SLURM", {})
    with Slurm(tmp_path_factory.mktemp("slurm"), **options) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def running_kubernetes(tmp_path_factory):
    with Kubernetes(tmp_path_factory.mktemp("kubernetes")) as cluster:
        yield cluster


def _used(cluster, monkeypatch):
    for name, value in cluster.environment.items():
        monkeypatch.setenv(name, value)
    yield cluster
    cluster.clear()


@pytest.fixture
def slurm(running_slurm, monkeypatch):
    yield from _used(running_slurm, monkeypatch)


@pytest.fixture
def kubernetes(running_kubernetes, monkeypatch):
    yield from _used(running_kubernetes, monkeypatch)
