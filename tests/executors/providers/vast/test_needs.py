"""A group says what it needs, and the provider chooses.  No machine is started."""

import pytest

from cluster_reconciler import DesiredNodeShape, Group, ProviderError, ShapeFileError
from cluster_reconciler.actors.runs.manager.run_identity import (
    is_unedited_file,
    normalize_for_storage,
)
from cluster_reconciler.executors.machines import Throttled
from cluster_reconciler.executors.providers.common.resources import ResourceOptions
from cluster_reconciler.executors.providers.digest import digest_of
from cluster_reconciler.executors.providers.gpus.key import matches_gpu_model
from cluster_reconciler.executors.providers.vast.api import VastApi
from cluster_reconciler.executors.providers.vast.machines import VastMachines
from cluster_reconciler.messages.shape import first_node
from cluster_reconciler.messages.spec_changes import SpecChange, classify_spec_change
from tests.kits.cli.shape_file_kit import read
from tests.kits.clouds.fake_vast import KEY, FakeVast, offer
from tests.kits.clouds.vast_api_kit import file

pytestmark = pytest.mark.slow

RELEASED = """
run_id = 7
[providers.vast]
image = "a"
[groups.plain]
provider = "vast"
command = "true"
[groups.odd]
provider = "vast"
command = "true"
gpu = "24GB:2"
require_verified = false
shape.options = { memory = "16", cpus = "many", location = "moon", exclude_hosts = "a" }
"""
DIGESTS = {"plain-0": "2-00736a5735b89d153d560329", "odd-0": "2-6880a82021bb701b66e53fbf"}
"""As earlier releases computed them."""


def group(provider="vast", **keys):
    return Group("w", provider=provider, image="a", command="a", **keys)


@pytest.fixture
def fake(tmp_path, monkeypatch):
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))  # Reading the real certificates takes long.
    with FakeVast(speed=1e9) as made:
        made.offers = [
            offer(0, gpu_name="RTX 3060", gpu_ram=12288, geolocation=", US"),
            offer(1, gpu_name="L40S", gpu_ram=46068, geolocation=None),
            offer(2, gpu_name="L40S", gpu_ram=46068, num_gpus=2, geolocation="Quebec, CA"),
            offer(3, cpu_ram=32000),
        ]
        yield made
    assert not made.faults


def machines_of(fake, rate_factor=1e9):
    times = {"rate_factor": rate_factor, "load_timeout": 600, "settle_time": 60}
    return VastMachines(VastApi(fake.url, KEY), ("key-file", "ssh-ed25519 AAAA"), **times)


@pytest.mark.parametrize(
    ("keys", "hosts"),
    [
        ({"gpu": ["RTX 4090", "L40S:2"]}, "502 503"),
        ({"gpu": ["4090", "3060"]}, "500 503"),
        ({"gpu": ["H100", "40GB", "L40S"]}, "501"),
        ({"gpu": "24GB"}, "501 503"),
        ({"gpu": "24GB:2"}, "502"),
        ({"location": ["ca", "europe"]}, "502 503"),
        ({"location": "north-america"}, "500 502"),
        ({"exclude_hosts": [500, "502"]}, "501 503"),
        ({"gpu": "4090", "memory": "32g"}, "503"),
    ],
)
def test_vast_offers_are_filtered_by_each_machine_requirement_of_the_group(fake, keys, hosts):
    assert [one.host for one in machines_of(fake).offers(group(**keys).shape)] == hosts.split()


@pytest.mark.parametrize(
    ("of_provider", "of_group", "hosts"),
    [
        ("", "", "501"),
        ("", "require_verified = true", "501"),
        ("", "require_verified = false", "500 501"),
        ("require_verified = false", "", "500 501"),
        ("require_verified = false", "require_verified = true", "501"),
        ("require_verified = false", "shape.require_verified = true", "501"),
        ("require_verified = true", "require_verified = false", "500 501"),
    ],
)
def test_an_unverified_host_is_rented_only_if_the_file_says_so(fake, of_provider, of_group, hosts):
    fake.offers = [offer(0, verification="unverified"), offer(1)]
    provider = f"[providers.vast]\nimage = 'a'\n{of_provider}\n"

    loading = read(f"{provider}[groups.w]\nprovider = 'vast'\ncommand = 'a'\n{of_group}")

    [wanted] = loading.loaded.shape.groups
    assert [one.host for one in machines_of(fake).offers(wanted.shape)] == hosts.split()
    assert "verified" not in str(loading.cautions)


def test_with_only_unverified_hosts_the_error_says_how_to_accept_them(fake):
    fake.offers = [offer(0, verification="unverified")]

    with pytest.raises(ProviderError, match="give the group require_verified = false"):
        machines_of(fake).offers(group().shape)
    assert machines_of(fake).offers(group(require_verified=False).shape)


def test_accepting_unverified_hosts_is_an_edit():
    stored, given = (
        read(file(f"command = 'a'\n{key}")).loaded for key in ("", "require_verified = false")
    )

    assert not is_unedited_file(normalize_for_storage(stored), given)


def test_accepting_unverified_hosts_keeps_the_machine_and_its_command():
    old, new = first_node(group()), first_node(group(require_verified=False))

    assert classify_spec_change(old, new) is SpecChange.IN_PLACE
    assert digest_of(old) == digest_of(new)


@pytest.mark.parametrize(
    ("gpu", "smaller", "enough"), [("12GB", 11264, 11441), ("24GB", 22528, 22888)]
)
def test_vast_offers_with_less_gpu_memory_than_requested_are_filtered_out(
    fake, gpu, smaller, enough
):
    fake.offers = [offer(0, gpu_ram=smaller), offer(1, gpu_ram=enough)]

    assert [one.host for one in machines_of(fake).offers(group(gpu=gpu).shape)] == ["501"]


def test_a_vast_search_that_needs_two_requests_is_throttled_if_the_rate_limit_has_only_one_left(
    fake,
):
    vast, listed = machines_of(fake, 1), group(gpu=["4090", "L40S:2"])
    for _ in range(9):
        vast.offers(group().shape)

    with pytest.raises(Throttled) as refusal:
        vast.offers(listed.shape)
    assert vast.offers(group().shape)
    assert "shorten the lists in gpu" in refusal.value.cause_and_advice().advice


@pytest.mark.parametrize(
    ("keys", "said"),
    [
        ({"location": ["UK"]}, "ISO code"),
        ({"exclude_hosts": ["gpu-1"]}, "the number of a host"),
        ({"memory": "16"}, "a size"),
        ({"gpu": [1, 2]}, "a model"),
        ({"gpu": ["A100", ""]}, "a model"),
        ({"gpu": [f"A100:{n}" for n in range(1, 6)]}, "at most 4"),
        ({"provider": "docker", "gpu": ["A100", "H100"]}, "only a cloud"),
        ({"provider": "kubernetes", "gpu": ["A100", "H100"]}, "only a cloud"),
        ({"provider": "docker", "location": "DE"}, "this key is for kind vast"),
    ],
)
def test_invalid_or_unsupported_machine_requirements_are_rejected(keys, said):
    with pytest.raises(ShapeFileError, match=said):
        group(**keys)


@pytest.mark.parametrize(
    ("gpu", "said"),
    [
        ('["RTX 4090", 2]', 'each with its number after a colon, such as "RTX 4090:2"'),
        ('[["A100"]]', "a list of strings"),
        ('["A100", true]', "a list of strings"),
    ],
)
def test_a_malformed_gpu_list_error_shows_the_expected_format(gpu, said):
    [fault] = read(file(f"command = 'a'\ngpu = {gpu}")).faults

    assert said in str(fault) and "put it in" not in str(fault)


def test_a_list_of_alternative_gpu_models_is_rejected_for_a_batch_scheduler():
    options = ResourceOptions.of(group("mine", gpu=["A100", "H100"]).shape.options)

    with pytest.raises(ValueError, match="only a cloud"):
        _ = options.resources


def test_a_request_for_24gb_accepts_larger_gpus_but_a_request_for_a100_40gb_does_not():
    assert [matches_gpu_model("24GB", "A", mib) for mib in (16384, 23034, 81920)] == [
        False,
        True,
        True,
    ]
    assert not matches_gpu_model("A100 40GB", "A100", 81920)


@pytest.mark.parametrize("keys", [{"max_traffic_price": 1}, {"exclude_hosts": [7]}])
def test_changing_max_traffic_price_or_exclude_hosts_restarts_no_node(keys):
    old, new = first_node(group()), first_node(group(**keys))

    assert classify_spec_change(old, new) is SpecChange.IN_PLACE
    assert digest_of(old) == digest_of(new)


@pytest.mark.parametrize(("enable", "hosts"), [("", "500 501 502 503"), ("memory", "500 501 502")])
def test_vast_offer_search_ignores_the_cpus_and_memory_options_unless_the_user_opts_in(
    fake, enable, hosts
):
    options = {"cpus": "64", "memory": "48g", "enable": enable}

    offers = machines_of(fake).offers(DesiredNodeShape("a", options=options))

    assert [one.host for one in offers] == hosts.split()


def test_a_vast_shape_file_from_an_older_release_keeps_its_node_spec_hashes(fake):
    loading = read(RELEASED)

    specs = loading.loaded.shape.expand()
    assert {name: digest_of(one) for name, one in specs.items()} == DIGESTS
    assert [one.host for one in machines_of(fake).offers(specs["odd-0"].shape)] == ["502"]
    told = " ".join(one.text for one in loading.cautions)
    assert told.count("this kind of provider ignores this") == 2


GENERATIONS = [
    offer(0, verification="deverified", cuda_max_good=13.0),
    offer(1, gpu_name="Tesla P40", compute_cap=610, cuda_max_good=13.0),
    offer(2, cuda_max_good=12.2),
    offer(3, gpu_name="H100 SXM", compute_cap=900, cuda_max_good=13.0),
    offer(4, gpu_name="RTX 5090", compute_cap=1200, cuda_max_good=13.1),
]
CUDA_13 = "pytorch/pytorch:2.9.0-cuda13.0-cudnn9-runtime"
TORCH_12_8 = "pytorch/pytorch:2.8.0-cuda12.8-cudnn9-runtime"


@pytest.mark.parametrize(
    ("image", "options", "hosts"),
    [
        (CUDA_13, {"gpu": "24GB"}, "503 504"),
        (CUDA_13, {"min_cuda": "12.1"}, "501 502 503 504"),
        (CUDA_13, {"min_cuda": "13"}, "503 504"),
        ("nvcr.io/nvidia/cuda:13.1.0-base-ubuntu24.04", {}, "504"),
        ("vastai/base-image:cuda-12.8.1-auto", {}, "501 503 504"),
        (TORCH_12_8, {}, "503 504"),
        (TORCH_12_8, {"gpu": "16GB"}, "503 504"),
        (TORCH_12_8, {"gpu": "P40"}, "501"),
        (TORCH_12_8, {"min_cuda": "12.6"}, "501 503 504"),
        ("vastai/pytorch:cuda-12.9.1-auto", {}, "503 504"),
        ("pytorch/pytorch:2.8.0-cuda12.6-cudnn9-runtime", {}, "501 503"),
        ("pytorch/pytorch", {}, "501 502 503"),
        ("pytorch/pytorch:latest", {"gpu": "5090"}, "504"),
        ("pytorch/pytorch:latest", {"min_cuda": "12.8"}, "501 503 504"),
        ("vastai/pytorch", {}, "501 502 503 504"),
        ("lab:5000/a:v1-cu124", {}, "501 503"),
        ("a:cu124", {"min_cuda": "12.2"}, "501 502 503"),
        ("a:cu124", {"min_cuda": "12.8"}, "501 503 504"),
        ("a:cu124", {"gpu": "5090"}, "504"),
        ("a:cuda11.7", {}, "501 502"),
        ("a:cuda12", {}, "501 502 503 504"),
        ("a:cuda13", {}, "503 504"),
        ("cuda13.0/barracuda:13.0", {}, "501 502 503 504"),
    ],
)
def test_only_offers_that_can_run_the_image_fit(fake, image, options, hosts):
    fake.offers = GENERATIONS

    offers = machines_of(fake).offers(DesiredNodeShape(image, options=options))

    assert [found.host for found in offers] == hosts.split()


@pytest.mark.parametrize(
    ("number", "cause"),
    [(0, "deverified.*a lower min_reliability"), (1, "Turing or later"), (2, "driver for CUDA 13")],
)
def test_the_error_says_why_the_only_offer_is_passed_over(fake, number, cause):
    fake.offers = [GENERATIONS[number]]

    with pytest.raises(ProviderError, match=cause):
        machines_of(fake).offers(DesiredNodeShape(CUDA_13))


def test_the_error_and_offers_say_that_pytorch_needs_a_newer_gpu_than_its_cuda(fake):
    machines, shape = machines_of(fake), DesiredNodeShape(TORCH_12_8)
    fake.offers = [GENERATIONS[1]]
    with pytest.raises(ProviderError, match=r"PyTorch for CUDA 12\.8 needs Turing.*names a model"):
        machines.offers(shape)

    fake.offers = GENERATIONS
    first, *_ = machines_of(fake).offers(shape)

    assert first.details["image needs"] == "a driver for CUDA 12.8, Turing or later"


def test_offers_show_what_the_image_needs_and_a_low_min_reliability_admits_deverified_hosts(fake):
    fake.offers = GENERATIONS

    shape = DesiredNodeShape(CUDA_13, min_reliability=0.9, options={"rent_unverified": "true"})

    first, *_ = machines_of(fake).offers(shape)

    assert first.host == "500"
    assert first.details["image needs"] == "a driver for CUDA 13.0, Turing or later"
