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


def _new_slurm(tmp_path_factory, request):
    return Slurm(tmp_path_factory.mktemp("slurm"), **getattr(request.module, "SLURM", {}))


@pytest.fixture(scope="module")
def running_slurm(tmp_path_factory, request):
    """A module can give arguments for it, as in `SLURM = {"hosts": 3}`."""
    with _new_slurm(tmp_path_factory, request) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def running_kubernetes(tmp_path_factory):
    with Kubernetes(tmp_path_factory.mktemp("kubernetes")) as cluster:
        yield cluster


def _use(cluster, monkeypatch):
    for name, value in cluster.environment.items():
        monkeypatch.setenv(name, value)
    return cluster


@pytest.fixture
def slurm(running_slurm, monkeypatch, tmp_path_factory, request):
    """The module's cluster, or a new one for a test that is marked with `own_slurm`."""
    if request.node.get_closest_marker("own_slurm"):
        with _new_slurm(tmp_path_factory, request) as cluster:
            yield _use(cluster, monkeypatch)
    else:
        yield _use(running_slurm, monkeypatch)
        running_slurm.clear()


@pytest.fixture
def kubernetes(running_kubernetes, monkeypatch):
    yield _use(running_kubernetes, monkeypatch)
    running_kubernetes.clear()
