"""The key `gpu`, and the names of models."""

import pytest

from cluster_reconciler import Group
from cluster_reconciler.actors.shapes.faults import ShapeFileError
from cluster_reconciler.actors.shapes.shape_file import load_shape
from cluster_reconciler.executors.providers.common.gpu import is_model

TABLES = {
    "process": "",
    "ssh": "hosts = ['one']",
    "docker": "image = 'python'",
    "vast": "image = 'python'\nmax_price = 1",
}


@pytest.fixture
def loaded(tmp_path):
    def of(group, kind="process", provider=""):
        (file := tmp_path / "cluster.toml").write_text(
            f"[providers.it]\nkind = '{kind}'\n{TABLES[kind]}\n{provider}\n"
            f"[groups.w]\nprovider = 'it'\ncommand = 'true'\n{group}"
        )
        return load_shape(file).shape.groups[0].shape.options.get("gpu")

    return of


@pytest.mark.parametrize(
    ("name", "fit", "others"),
    [
        ("NVIDIA A100-SXM4-80GB", "A100,a100,A100-80GB,NVIDIA A100,A100 SXM4", "A10,A100-40GB,100"),
        ("NVIDIA GeForce RTX 4090", "RTX 4090,RTX4090,4090,rtx_4090", "RTX 409,4080,4090 D"),
        ("NVIDIA GeForce RTX 3090 Ti", "3090 Ti,RTX3090Ti", "3090,RTX 3090"),
        ("NVIDIA L40S", "L40S", "L4,L40"),
        ("Tesla T4", "T4,Tesla T4", "T40"),
        ("NVIDIA H100 80GB HBM3", "H100,H100-80GB", "H10,H200,H100 PCIe"),
    ],
)
def test_a_model_consists_of_whole_words_of_the_name(name, fit, others):
    wanted = [*fit.split(","), *others.split(",")]

    assert [one for one in wanted if is_model(one, name)] == fit.split(",")


@pytest.mark.parametrize("kind", TABLES)
def test_every_kind_takes_it_in_a_group_and_as_a_default(loaded, kind):
    assert loaded("gpu = 'A100:2'", kind) == "A100:2"
    assert loaded("", kind, "gpu = 1") == "1"
    assert loaded("gpu = ''", kind, "gpu = 1") is None
    with pytest.raises(ShapeFileError, match="a model, a number or both"):
        loaded("gpu = 'A100:'", kind)


def test_python_takes_it_without_a_provider():
    assert Group("w", command="true", gpu=2).shape.options == {"gpu": "2"}


@pytest.mark.parametrize(
    ("group", "provider", "hint"),
    [("gpu = 1\ngpus = 'all'", "", "remove one"), ("gpu = 1", "gpus = 2", 'with gpus = ""')],
)
def test_docker_refuses_it_beside_gpus(loaded, group, provider, hint):
    with pytest.raises(ShapeFileError, match=hint):
        loaded(group, "docker", provider)
    assert loaded("gpu = 1\ngpus = ''", "docker", provider) == "1"


@pytest.mark.parametrize("line", ["gpus = 1", "num_gpus = 1", "accelerators = 'A100'", "gres = 1"])
def test_the_keys_of_other_tools_point_to_it(loaded, line):
    with pytest.raises(ShapeFileError, match=r'mean "gpu"|such as gpu = '):
        loaded(line)
