"""A rented machine can run the CUDA packages in `requirements`.  No machine is started."""

from contextlib import closing

import pytest

from cluster_reconciler import VastProvider
from cluster_reconciler.actors.runs.prices.offers import offers_for
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from cluster_reconciler.executors.providers.digest import digest_of
from cluster_reconciler.executors.providers.vast.pins import shape_to_rent
from cluster_reconciler.messages import AttemptIdentity
from cluster_reconciler.messages.shape import first_node
from tests.kits.clouds.fake_vast import offer
from tests.kits.clouds.vast_api_kit import error_of, fake, own_user, vast  # noqa: F401 - fixtures

# ruff: noqa: F811

CARDS = {
    "pascal": offer(0, gpu_name="Tesla P40", compute_cap=610, cuda_max_good=13.0),
    "12.6": offer(1, cuda_max_good=12.6),
    "12.8": offer(2, cuda_max_good=12.8),
    "13.0": offer(3, cuda_max_good=13.0),
    "blackwell": offer(4, gpu_name="RTX 5090", compute_cap=1200, cuda_max_good=13.2),
}
ALL = " ".join(CARDS)
FOR_12_6 = "pascal 12.6 12.8 13.0"
FOR_12_8 = "12.8 13.0 blackwell"
FOR_13 = "13.0 blackwell"
INDEX = "https://index.example/whl"
IMAGE = 'image = "pytorch/pytorch:2.8.0-cuda12.8-cudnn9-runtime"'


@pytest.fixture
def project(tmp_path, fake):
    """Return a function that writes files and loads a shape whose `requirements` is the first."""
    fake.offers = [*CARDS.values()]

    def write(files, keys=""):
        for name, text in files.items():
            (tmp_path / name).write_text(text)
        (tmp_path / "cluster.toml").write_text(
            f'run_id = 1\n[providers.vast]\nimage = "a"\nrequirements = "{next(iter(files))}"\n'
            f'[groups.w]\nprovider = "vast"\ncommand = "true"\n{keys}'
        )
        return load(str(tmp_path / "cluster.toml"))

    return write


def fitting(vast, loading):
    [group] = loading.loaded.shape.groups
    offers = vast.offers(shape_to_rent(group.shape, group.boot))
    return " ".join([*CARDS][int(found.id) - 1000] for found in offers)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "keys", "cards"),
    [
        ("torch==2.13.0", IMAGE, FOR_13),
        ("torch==2.13.0", "min_cuda = 12.8", FOR_13),
        ("Torch[opt-einsum] ~= 2.11.0", "", FOR_13),
        ("torch==2.10.*", "", FOR_12_8),
        ("torch==2.10.0", 'gpu = "P40"', "pascal"),
        ("torch==2.15.0", "", "blackwell"),
        ("torch==2.15.0", "min_cuda = 13.0", FOR_13),
        ("torch==2.7.1", IMAGE, "12.8 13.0"),
        ("torch==2.13.0+cu126", "", FOR_12_6),
        ("torch==2.13.0+cpu", "", ALL),
        ("torch==2.13.0", 'image = "pytorch/pytorch:2.13.0-cuda12.6-cudnn9-runtime"', FOR_12_6),
        ("torch==2.13.0", f'env.PIP_INDEX_URL = "{INDEX}/cu126/"', FOR_12_6),
        (f"-i {INDEX}/cpu\ntorch==2.13.0", "", ALL),
        (f"-i {INDEX}/cu130\ntorch", "", FOR_13),
        (f"--extra-index-url {INDEX}/cu128\ntorch==2.11.0", "", FOR_12_8),
        (f"--extra-index-url {INDEX}/cu128\ntorch==2.13.0", "", FOR_13),
        (f"torch @ {INDEX}/torch-2.9.0%2Bcu130-cp312-cp312-linux_x86_64.whl", "", FOR_13),
        ("torch==2.13.0; sys_platform == 'darwin'\n# torch==2.13.0\ntorchx==2.13.0", "", ALL),
        ("jax[cuda13]", "", FOR_13),
        ("cupy-cuda13x", "", FOR_13),
        ("nvidia-cudnn-cu12==9.1.0.70", "", ALL),
        ("nvidia-cuda-runtime==13.2.86", "", "blackwell"),
        ("numpy", "min_cuda = 13.0", FOR_13),
        ("numpy", 'min_cuda = 13.0\ngpu = "P40"', "pascal"),
    ],
)
def test_only_offers_that_can_run_the_packages_fit(project, vast, text, keys, cards):
    assert fitting(vast, project({"requirements.txt": text}, keys)) == cards


def locked(*versions):
    lock = "".join(f'[[package]]\nname = "torch"\nversion = "{version}"\n' for version in versions)
    return {"pyproject.toml": "[project]\nname = 'a'", "uv.lock": lock}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("files", "cards"),
    [
        ({"a.txt": "torch\n-c b.txt", "b.txt": "torch==2.13.0"}, FOR_13),
        ({"environment.yml": "dependencies:\n- pip\n- pip:\n  - torch==2.13.0"}, FOR_13),
        (locked("2.13.0"), FOR_13),
        (locked("2.13.0", "2.13.0+cu126"), FOR_12_6),
    ],
)
def test_a_pin_counts_in_each_kind_of_file(project, vast, files, cards):
    assert fitting(vast, project(files)) == cards


def test_the_error_blames_the_requirements_if_the_named_gpu_is_too_old(project, vast):
    loading = project({"requirements.txt": "torch==2.13.0"}, 'gpu = "P40"')

    assert "requirements (CUDA 13.0 needs Turing or later" in str(error_of(fitting, vast, loading))


@pytest.mark.parametrize(
    ("text", "keys", "is_noticed"),
    [("torch>=2", "", True), ("torch==2.8.0", "", False), ("torch", "min_cuda = 13.0", False)],
)
def test_an_unpinned_torch_gets_a_notice(project, text, keys, is_noticed):
    loading = project({"requirements.txt": text}, keys)

    kinds = [type(one).__name__ for one in loading.cautions if "not pinned" in one.text]
    assert kinds == ["Notice"] * is_noticed


@pytest.mark.process
def test_offers_doctor_and_the_order_agree_and_the_machines_digest_stays(project, fake):
    before = project({"requirements.txt": "numpy"}, IMAGE).loaded
    loaded = project({"requirements.txt": "torch==2.13.0"}, IMAGE).loaded
    spec = first_node(loaded.shape.groups[0])

    with closing(VastProvider(**fake.settings())) as provider:
        [quoted] = offers_for(loaded, providers={"vast": provider}).groups
        findings = provider.diagnose(loaded.shape.groups)
        provider.create_lease(AttemptIdentity(1, "w-0", 1), spec)

    assert [found.id for found in quoted.offers] == ["1003", "1004"]
    assert "2 fit" in str(findings)
    assert [rental.offer["id"] for rental in fake.rentals.values()] == [1003]
    assert digest_of(spec) == digest_of(first_node(before.shape.groups[0]))


@pytest.mark.parametrize(
    ("key", "cards"),
    [
        ("dependencies", FOR_13),
        ("dev-dependencies.dev", FOR_13),
        ("dev-dependencies.docs", ALL),
        ("optional-dependencies.gpu", ALL),
    ],
)
def test_only_the_installed_part_of_a_lock_counts(project, vast, key, cards):
    files = locked("2.13.0")
    files["uv.lock"] += (
        'source = {}\n[[package]]\nname = "lib"\nversion = "1"\nsource = {}\n'
        'optional-dependencies.fast = [{ name = "torch" }]\n'
        '[[package]]\nname = "a"\nsource = { virtual = "." }\n'
        f'{key} = [{{ name = "lib", extra = ["fast"] }}]'
    )

    assert fitting(vast, project(files)) == cards
