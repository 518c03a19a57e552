"""The rules of `build_on_login` that need no cluster."""

import pytest

from cluster_reconciler.actors.runs.shape_files.shape_file import load
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.slurm.builds import (
    LoginNodeEnvironmentBuilds,
    _environment_recipe,
)
from cluster_reconciler.executors.providers.slurm.clients import PASS_JOB

CONDA = "requirements = 'environment.yml'\n"


@pytest.fixture
def loading(tmp_path):
    (tmp_path / "requirements.txt").write_text("tiny==${TINY}\n")
    (tmp_path / "environment.yml").write_text("channels: [conda-forge]\ndependencies: [zlib]\n")

    def of(keys="", table="build_on_login = true"):
        (file := tmp_path / "cluster.toml").write_text(
            f"[providers.slurm]\nrequirements = 'requirements.txt'\n{table}\n"
            f"[groups.w]\nprovider = 'slurm'\ncommand = 'true'\nrestart = 'never'\n{keys}"
        )
        return load(str(file))

    return of


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ("setup = 'pip install -e .'", "an environment of its own"),
        ("sbatch = '--export=NONE'", "--export"),
        (f"{CONDA}gpu = 1", "CONDA_OVERRIDE_CUDA"),
        ("sbatch = '--gres=gpu:1'\nenv.UV_TORCH_BACKEND = 'auto'", "name a backend"),
    ],
)
def test_a_job_that_cannot_use_the_build_of_the_login_node_is_refused(loading, keys, words):
    [fault] = loading(keys).faults

    assert words in str(fault) and not loading(keys, table="").faults


@pytest.mark.parametrize(
    "keys", ["sbatch = '--export=ALL'", CONDA, f"{CONDA}gpu = 1\nenv.CONDA_OVERRIDE_CUDA = '12'"]
)
def test_the_key_changes_no_node(loading, keys):
    assert loading(keys).loaded.shape == loading(keys, table="").loaded.shape


def test_the_rows_of_a_sweep_share_a_build_unless_they_choose_packages(loading):
    nodes = loading("matrix = { seed = [1, 2, 3], TINY = [1, 2] }").loaded.shape.expand()

    assert len({_environment_recipe(node).key for node in nodes.values()}) == 2


def test_a_pass_in_a_job_submits_nothing_after_a_killed_build(loading, tmp_path, monkeypatch):
    monkeypatch.setenv(PASS_JOB, "7")
    [node] = loading().loaded.shape.expand().values()

    with pytest.raises(ProviderError, match="run `apply` on a login node"):
        LoginNodeEnvironmentBuilds(None, None, tmp_path, list).defer_until_built(
            None, node, has_passes=True
        )
