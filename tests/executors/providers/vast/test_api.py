"""What the requests to Vast.ai are, and what its answers mean.  No machine is started."""

from pathlib import Path

import asyncssh
import pytest
from msgspec.structs import replace

from cluster_reconciler import Cluster, ClusterShape, DesiredNodeShape, Group
from cluster_reconciler.executors.machines import OfferGone, Order, Throttled
from cluster_reconciler.executors.providers.common.ownership import Ownership
from cluster_reconciler.executors.providers.remote.machines.timer_script import self_destruct_script
from cluster_reconciler.executors.providers.vast import VastProvider, instances, label, start
from cluster_reconciler.executors.providers.vast.api import resolve_api_key
from cluster_reconciler.executors.providers.vast.provider import ensure_ssh_key_pair
from cluster_reconciler.executors.providers.vast.requirements import URL, gpu_name_spellings
from cluster_reconciler.messages import AttemptIdentity, Disposition, RunNodeGroupSpec, ShapeError
from tests.kits.cli.shape_file_kit import read, told
from tests.kits.clouds import fake_vast
from tests.kits.clouds.fake_vast import KEY, offer
from tests.kits.clouds.vast_api_kit import (
    ANY,
    TAGS,
    error_of,
    fake,
    file,
    machines_of,
    own_user,
    rent,
    running,
    vast,
)
from tests.kits.waiting import until

pytestmark = pytest.mark.slow

__all__ = ["fake", "own_user", "vast"]


def shape(**options):
    return replace(ANY, options=options)


# -- offers ---------------------------------------------------------------------------------------


def test_each_requirement_filters_vast_offers_and_the_price_includes_the_disk(fake, vast):
    lacks = {
        "gpu_name": "RTX 3090", "num_gpus": 1, "gpu_ram": 12000, "disk_space": 99, "inet_down": 9,
        "inet_up": 9, "reliability": 0.5, "verification": "unverified", "cuda_max_good": 11.8,
        "duration": 3600, "direct_port_count": 2, "storage_cost": 9,
    }  # fmt: skip
    fake.offers = [offer(n, **{"num_gpus": 2, key: lacks[key]}) for n, key in enumerate(lacks)]
    fake.offers += [offer(100, num_gpus=2), offer(50, num_gpus=2)]
    options = {"gpu": "2", "max_price": "0.6", "min_cuda": "12.4", "ports": "80 81"}
    wanted = DesiredNodeShape("a", 100, "rtx_4090", 24000, 100, 100, 0.9, True, options=options)

    found = vast.offers(wanted)

    assert [(one.id, one.host) for one in found] == [("1050", "550"), ("1100", "600")]
    assert found[0].price == pytest.approx(0.35 + 100 * 0.18 / 720)
    assert found[0].machine == "2x RTX 4090 (24 GB), 16 CPUs, 62 GB"


@pytest.mark.parametrize(
    ("given", "name"),
    [("4090", "RTX 4090"), ("rtx3080ti", "RTX 3080 Ti"), ("A100", "A100 SXM4"), ("t4", "Tesla T4")],
)
def test_informal_gpu_model_names_map_to_vast_names(given, name):
    assert name in gpu_name_spellings(given)


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"max_price": "0.1"}, "max_price = 0.1 excludes 60 of 60 offers; change it"),
        ({"max_price": "0.1"}, "the other requirements can be met from $0.305/h"),
        ({"max_price": "0.33", "min_cuda": "13"}, "min_cuda = 13 excludes 60 of 60"),
        ({"max_price": "0.1", "gpu": "8"}, "change it, and also the number of GPUs (8)"),
        ({"gpu": "RTX 409"}, "check its spelling, or choose one of RTX 4090"),
    ],
)  # fmt: skip
def test_the_error_for_an_empty_vast_search_names_the_most_restrictive_requirement(
    fake, vast, options, said
):
    errors = [error_of(vast.offers, shape(**options)) for _ in range(2)]

    assert all(said in str(error) and error.error.needs_user for error in errors)
    assert len(fake.calls("search")) <= 4


@pytest.mark.parametrize(("options", "bid"), [({}, 0.18), ({"max_price": "0.165"}, 0.16)])
def test_a_vast_spot_bid_exceeds_the_minimum_bid_and_stays_within_max_price(
    fake, vast, options, bid
):
    wanted = shape(spot="true", **options)
    best = vast.offers(wanted)[0]

    rental = running(fake, vast, wanted)

    assert rental.request["price"] == pytest.approx(bid)
    assert vast.list({})[0].price == pytest.approx(best.price) == pytest.approx(bid + 0.005)


def test_vast_offers_are_limited_to_nvidia_gpus_on_x86_unless_a_gpu_model_is_requested(fake, vast):
    amd, arm = {"gpu_arch": "amd", "gpu_name": "MI300X"}, {"cpu_arch": "arm64", "gpu_name": "GB10"}
    fake.offers = [offer(0, **amd), offer(1, **arm), offer(2)]

    found = [[one.id for one in vast.offers(shape(gpu=gpu))] for gpu in ("1", "MI300X", "GB10")]

    assert found == [["1002"], ["1000"], ["1001"]]


@pytest.mark.parametrize(
    ("lack", "keys"),
    [
        ({"reliability": 0.55}, {"min_reliability": 0}),
        ({"inet_down": 9}, {"min_down_mbps": 5}),
        ({"inet_up": 9}, {"min_up_mbps": 0}),
        ({"cuda_max_good": 11.4}, {"min_cuda": 11}),
        ({"cpu_ram": 4096}, {"memory": "4g"}),
        ({"inet_up_cost": 0.04}, {"max_traffic_price": 0.05}),
    ],
)
def test_a_vast_offer_that_misses_a_built_in_quality_threshold_is_used_only_if_the_user_lowers_it(
    fake, vast, lack, keys
):
    plain, lowered = (Group("w", provider="vast", image="a", command="a", **k) for k in ({}, keys))
    fake.offers = [offer(0, **lack), offer(1)]

    assert [one.id for one in vast.offers(plain.shape)] == ["1001"]
    assert [one.id for one in vast.offers(lowered.shape)] == ["1000", "1001"]
    del fake.offers[1]
    [finding] = [one for one in vast.diagnose([plain]) if one.level == "error"]
    assert "default floor" in finding.text and next(iter(keys)) in finding.advice


@pytest.mark.parametrize(
    ("lack", "said"),
    [({"inet_up": 9}, "the default floor min_up_mbps"), ({"dph_base": 9}, "can be met from $9")],
)
def test_an_empty_vast_search_explains_why_the_closest_offer_was_rejected(fake, vast, lack, said):
    fake.offers = [*(offer(n) for n in range(150)), offer(150, num_gpus=2, **lack)]

    assert said in str(error_of(vast.offers, shape(gpu="2", max_price="5")))


def test_cpus_and_memory_are_minimums_for_vast_offers(fake, vast):
    fake.offers = [offer(0, cpu_cores_effective=4), offer(1, cpu_ram=16000), offer(2)]
    group = Group("w", provider="vast", image="a", command="a", cpus=8, memory="32g")

    assert [(one.id, one.details["link"]) for one in vast.offers(group.shape)] == [
        ("1002", "800/400 Mb/s")
    ]


def test_a_vast_offer_that_meets_the_minimum_cuda_version_is_accepted(fake, vast):
    fake.offers = [offer(0, gpu_name="H100 SXM", compute_cap=900)]

    assert [one.id for one in vast.offers(shape(gpu="H100", min_cuda="12.4"))] == ["1000"]


def test_vast_offers_with_a_negative_or_nan_price_are_skipped(fake, vast):
    fake.offers = [offer(0, dph_base=-1), offer(1, dph_base=float("nan")), offer(2)]

    assert [one.id for one in vast.offers(ANY)] == ["1002"]


# -- renting and destroying -----------------------------------------------------------------------


def test_a_rented_vast_machine_is_listed_with_its_tags_price_and_port_mappings(fake, vast):
    rental = running(fake, vast, replace(shape(ports="8000"), provider_labels={".a": "b"}))

    [machine] = vast.list(TAGS)

    assert (machine.name, machine.tags, machine.host) == ("name", {**TAGS, ".a": "b"}, "500")
    assert (machine.price, machine.price_now, machine.waiting) == (0.305, None, "")
    assert machine.rented_at.timestamp() == pytest.approx(rental.began)
    assert (machine.address.host, machine.address.port) == ("127.0.0.1", rental.ports[22].number)
    assert machine.address.ports == ((8000, rental.ports[8000].number),)
    assert vast.list({"team": "other"}) == []
    assert [vast.destroy(machine.id), vast.destroy(machine.id), vast.list({})] == [True, True, []]


def test_retrying_a_vast_rental_after_a_lost_reply_fails_because_the_offer_is_taken(fake, vast):
    order, fake.loses = Order("name", TAGS, ANY, vast.offers(ANY)[0]), {"create": 1}

    assert error_of(vast.rent, order).error.disposition is Disposition.AMBIGUOUS
    assert len(fake.calls("create")) == len(vast.list(TAGS)) == 1
    assert isinstance(error_of(vast.rent, order), OfferGone)
    fake.taken = 1
    assert isinstance(error_of(rent, vast), OfferGone)


@pytest.mark.parametrize(("offers", "needs_user"), [(9, [False, False, True]), (2, [False, True])])
def test_a_refused_vast_rental_needs_user_action_only_if_refusals_persist(
    fake, vast, offers, needs_user
):
    del fake.offers[offers:]
    fake._create = lambda number, **_: fake_vast.refusal(400, "invalid_args", f"no {number}")

    errors = [error_of(vast.rent, Order("name", TAGS, ANY, one)) for one in vast.offers(ANY)[:3]]

    assert all(isinstance(error, OfferGone) for error in errors)
    assert [error.error.needs_user for error in errors] == needs_user


def test_the_vast_spend_limit_error_suggests_verifying_the_account_email(fake, vast):
    fake._create = lambda _number, **_: fake_vast.refusal(400, "spend_rate_limit", "")

    error = error_of(rent, vast)

    assert error.error.needs_user and "verify the account's email" in str(error)


def test_resuming_a_stopped_vast_machine_fails_until_the_account_has_credit(fake, vast):
    rental = running(fake, vast)
    fake.credit = 0
    fake.stop(rental.id)
    assert vast.credit() <= 0
    assert "no credit" in str(error_of(vast.resume, str(rental.id)))

    fake.credit = 5
    vast.resume(str(rental.id))

    until(lambda: vast.list({})[0].address, "it has an address")


def test_a_missing_ssh_key_prevents_listing_vast_offers_but_not_destroying_a_machine(
    fake, vast, tmp_path
):
    rental = running(fake, vast)
    provider = VastProvider(ssh_key=tmp_path / "missing", **fake.settings())

    assert "set ssh_key" in str(error_of(provider.list_offers, ANY))
    assert provider.destroy_namesake(str(rental.id)) and rental.ended
    provider.close()


def test_a_missing_ssh_keygen_prevents_renting_but_not_destroying_a_machine(
    fake, vast, tmp_path, monkeypatch
):
    rental = running(fake, vast)
    (tmp_path / "ssh").touch(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    provider = VastProvider(**fake.settings())

    assert "`ssh-keygen` is not installed" in str(error_of(provider.list_offers, ANY))
    assert provider.destroy_namesake(str(rental.id)) and rental.ended
    provider.close()


@pytest.mark.process
def test_an_ssh_key_that_needs_converting_prevents_renting_even_with_its_public_key(fake, tmp_path):
    key = asyncssh.generate_private_key("ssh-ed25519")
    (tmp_path / "der").touch(0o600)
    key.write_private_key(tmp_path / "der", "pkcs8-der")
    key.write_public_key(tmp_path / "der.pub")
    provider = VastProvider(ssh_key=tmp_path / "der", **fake.settings())

    assert "convert it" in str(error_of(provider.list_offers, ANY))
    provider.close()


@pytest.mark.process
def test_a_corrupt_generated_vast_login_key_is_regenerated(tmp_path):
    file, public = ensure_ssh_key_pair(None)
    Path(file).write_text("")

    assert ensure_ssh_key_pair(None)[1] not in {public, ""}


def test_a_vast_rate_limit_raises_throttled_with_the_retry_delay(fake):
    fake.speed = 1
    vast = machines_of(fake)
    rent(vast)

    error = error_of(rent, vast)

    assert isinstance(error, Throttled)
    assert error.error.retry_after.total_seconds() == fake_vast.PENALTY
    assert all(getattr(vast.traits.pace, name) > s for name, s in fake_vast.INTERVALS.items())


def test_the_eleventh_offer_search_in_a_minute_is_throttled_before_it_reaches_the_vast_api(fake):
    fake.speed, fake.offers = 1, [offer(0)]
    vast = machines_of(fake)
    for _ in range(10):
        vast.offers(ANY)

    assert isinstance(error_of(vast.offers, ANY), Throttled)
    assert not fake.throttled


def test_an_invalid_vast_key_or_no_credit_raises_an_error_that_needs_user_action(fake, vast):
    stranger, fake.credit = machines_of(fake, "wrong-key"), 0

    errors = [error_of(stranger.offers, ANY), error_of(stranger.list, {})]
    errors += [error_of(stranger.destroy, "1"), error_of(rent, vast)]

    assert all(error.error.needs_user for error in errors)
    assert ["API key" in str(error) for error in errors] == [True, True, True, False]
    assert "no credit" in str(errors[-1])


@pytest.mark.parametrize("outage", ["503", "no list"])
def test_a_vast_outage_raises_a_retryable_error_instead_of_returning_an_empty_list(
    fake, vast, outage
):
    fake.outage = outage

    assert not error_of(vast.list, {}).error.needs_user
    assert not error_of(vast.offers, ANY).error.needs_user


def test_vast_listing_reads_all_pages_without_exceeding_the_rate_limit(fake):
    fake.speed, fake.load = 50, 1000
    for number in range(51):
        fake.rentals[number + 1] = fake_vast.MachineRecord(
            number + 1, offer(0), {"disk": 8, "image": "a"}
        )

    assert len(machines_of(fake).list({})) == 51


def test_the_ssh_key_is_attached_once_and_only_to_the_runs_vast_machines(fake, vast):
    ours, other = running(fake, vast), running(fake, vast)

    vast.schedule_key_attach(str(ours.id))
    fake.loses = {"attach": 1}
    vast.list({})
    until(lambda: ours.keys, "it has the key")
    fake.loses = {}
    vast.list({})
    vast.list({})

    assert (ours.keys, other.keys, len(fake.calls("attach"))) == (["ssh-ed25519 AAAA"], [], 2)


# -- states ---------------------------------------------------------------------------------------


def machine_of(seen, status, message=None, **others):
    row = {"id": 1, "actual_status": status, "status_msg": message, "storage_total_cost": 0.01}
    return seen.to_machines([{**row, **others}])[0]


@pytest.mark.parametrize(
    ("status", "others", "cause", "price_now"),
    [
        ("exited", {"is_bid": True}, "outbid", 0.01),
        ("exited", {"end_date": 1}, "end date", 0.01),
        ("stopped", {"intended_status": "stopped"}, "no credit left", 0.01),
        ("offline", {}, "host is offline", 0),
        ("created", {"status_msg": "OCI runtime create failed: x"}, "cannot start", 0.01),
        ("loading", {"status_msg": "pull access denied for a"}, "check `image`", 0.01),
        ("unknown", {}, "", None),
        ("a new word", {}, "", None),
    ],
)
def test_vast_instance_status_maps_to_a_failure_cause_and_current_price(
    status, others, cause, price_now
):
    machine = machine_of(instances.InstanceConverter("key", 600, 60), status, **others)

    assert cause in machine.cause
    assert (machine.alive, machine.price_now, machine.is_queued) == (not cause, price_now, False)


@pytest.mark.parametrize(
    ("message", "is_fault"),
    [
        ("Error: GPU error, unable to start instance.", True),
        ("docker_build() error writing dockerfile", True),
        ("Error response from daemon: Get https://registry/v2/: timeout", True),
        ("no matching manifest for linux/arm64/v8 in the manifest list entries", True),
        ("a1: Retrying in 1 second\nfailed to register layer: no space left on device", True),
        ("#6 3.1 Get:9 http://archive jammy/main amd64 libgpg-error0 amd64 1.43", False),
        ("#6 9.2 Setting up liberror-perl (0.17029-1) ...", False),
        ("error: unexpected EOF\na1: Retrying in 5 seconds", False),
        ("Unable to find image 'a:latest' locally", False),
    ],
)
def test_a_booting_vast_machine_counts_as_dead_only_if_its_status_message_reports_a_host_error(
    message, is_fault
):
    machine = machine_of(instances.InstanceConverter("key", 600, 60), "loading", message)

    assert (machine.alive, machine.can_resume) == (not is_fault, False)
    assert machine.waits_at_most == (None if is_fault else pytest.approx(600, abs=30))


@pytest.mark.parametrize(
    ("status", "others", "can_resume"),
    [
        ("exited", {"intended_status": "stopped"}, True),
        ("exited", {"intended_status": "running"}, True),
        ("exited", {"is_bid": True}, False),
        ("exited", {"end_date": 1}, True),
        ("exited", {"status_msg": "Error: GPU error"}, False),
        ("offline", {}, False),
    ],
)
def test_a_vast_machine_is_marked_as_resumable_only_if_it_is_stopped_and_rented_on_demand(
    status, others, can_resume
):
    machine = machine_of(instances.InstanceConverter("key", 600, 60), status, **others)

    assert (machine.can_resume, machine.is_offline) == (can_resume, status == "offline")


@pytest.mark.parametrize(
    "odd",
    [
        {"start_date": 1.7e12},
        {"ports": {"22/tcp": ["1234"], "80/tcp": {"a": 1}}},
        {"dph_total": float("nan")},
        {"dph_total": -1},
    ],
)
def test_a_malformed_vast_instance_field_is_treated_as_missing(odd):
    machine = machine_of(
        instances.InstanceConverter("key", 600, 60), "running", public_ipaddr="a", **odd
    )

    assert (machine.alive, machine.rented_at, machine.address, machine.price) == (True, *[None] * 3)


@pytest.mark.parametrize(("progresses", "minutes"), [(False, 11), (True, 61)])
def test_vast_image_loading_times_out_sooner_without_progress_than_with_progress(
    monkeypatch, progresses, minutes
):
    seen, states = instances.InstanceConverter("key", 600, 60), []

    for minute in range(70):
        monkeypatch.setattr(instances, "monotonic", lambda minute=minute: minute * 60.0)
        states.append(machine_of(seen, "loading", f"layer {minute * progresses}"))

    assert [one.is_queued for one in states] == [True] * minutes + [False] * (70 - minutes)
    assert "loads the image (layer 0)" in states[0].waiting
    assert f"not loaded the image in {minutes} min" in states[minutes].cause


# -- limits of the service ------------------------------------------------------------------------


def test_the_longest_valid_node_name_fits_in_a_vast_label():
    node = max(("w" * n for n in range(300) if not label.excess_length("w" * n, {})), key=len)
    ownership, identity = Ownership("vast"), AttemptIdentity(2**63 - 1, node, 10**9)
    more = {"cluster-reconciler-digest": "2-" + "f" * 24, "cluster-reconciler-name": "f" * 12}
    name, tags = ownership.name(identity), {**ownership.tags(identity), **more}

    text = label.encode_label(name, tags)

    assert len(node) >= 64
    assert len(text) <= label.LENGTH_MAX
    assert label.parse_label(text) == (name, tags)
    assert label.parse_label("my own machine") == ("my own machine", {})


def test_vast_start_script_stays_within_its_size_limit_with_a_long_rsa_key():
    times = {"date": 2**53, "most": 10**9, "least": 300, "login": 300}
    script = self_destruct_script(
        start.self_destruct_command(URL), self_stop=start.self_stop_command(URL), **times
    )

    assert len(start.boot_script(script, "ssh-rsa " + "A" * 716)) <= start.ONSTART_MAX


def test_vast_api_key_is_read_from_the_vastai_config(tmp_path, monkeypatch):
    monkeypatch.delenv("VAST_API_KEY")
    assert "set VAST_API_KEY" in str(error_of(resolve_api_key, None))
    (tmp_path / "config/vastai").mkdir(parents=True)
    (tmp_path / "config/vastai/vast_api_key").write_text("of-the-program\n")

    assert resolve_api_key(None) == "of-the-program"


@pytest.mark.process
def test_a_private_vast_login_key_is_generated_once(tmp_path):
    assert (
        ensure_ssh_key_pair(None)
        == ensure_ssh_key_pair(None)
        == ensure_ssh_key_pair(ensure_ssh_key_pair(None)[0])
    )
    assert (tmp_path / "state/cluster-reconciler/vast-key").stat().st_mode & 0o077 == 0


@pytest.mark.process
def test_a_missing_vast_login_key_file_points_to_the_ssh_key_setting(tmp_path):
    assert "set ssh_key" in str(error_of(ensure_ssh_key_pair, tmp_path / "missing"))


# -- doctor and validate --------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("key", "credit", "count", "levels"),
    [
        (KEY, 100, 2, ["ok", "ok", "ok"]),
        (KEY, 1, 61, ["ok", "warning", "warning"]),
        (KEY, 0, 2, ["ok", "ok", "error"]),
        ("wrong", 100, 2, ["error"]),
    ],
)
def test_vast_doctor_checks_the_api_key_offers_and_credit(fake, key, credit, count, levels):
    fake.credit = credit

    found = machines_of(fake, key).diagnose([RunNodeGroupSpec(count=count, shape=ANY)])

    assert [one.level for one in found] == levels
    assert all(one.advice for one in found if one.level != "ok")
    assert not fake.calls("create")


@pytest.mark.process
@pytest.mark.parametrize(
    ("finishes", "options", "days"),
    [(False, {}, 2), (True, {}, 8), (True, {"min_duration": "90000"}, 2)],
)
def test_a_provider_that_is_told_to_finish_jobs_skips_vast_offers_that_expire_within_a_week(
    fake, finishes, options, days
):
    fake.offers = [offer(number, duration=number * 86400.0) for number in (2, 8)]
    provider = VastProvider(finishes_jobs=finishes, **fake.settings())

    cheapest = provider._vast.offers(shape(**options))[0]
    provider.close()

    assert cheapest.id == str(1000 + days)


def test_a_vast_groups_settings_are_parsed_into_its_machine_requirements():
    keys = 'disk = 50\nports = [80, "81"]\nmin_duration = "48h"\nmin_reliability = 0.9\nspot = true'

    [group] = read(file(keys)).loaded.shape.groups

    options = {"ports": "80 81", "min_duration": "172800", "spot": "true"}
    assert group.shape == DesiredNodeShape("a", 50, min_reliability=0.9, options=options)


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        (file("count = 2\ntogether = true"), "one machine with several GPUs"),
        (file('ports = ["80:80"]'), "a TCP port"),
        (file('gpu = "A100"\nshape.gpu_name = "H100"'), "another model"),
        (file(f'shape.provider_labels.a = "{"x" * 80}"'), "too long for Vast.ai"),
        ('[groups.w]\nprovider = "vast"', "an image"),
        ('[providers.vast]\nurl = "console"', "an address without a path"),
    ],
)
def test_validate_command_rejects_invalid_or_unsupported_vast_settings(text, fault):
    assert fault in "".join(told(text))


@pytest.mark.parametrize(
    ("reference", "warning"),
    [("w-0", "address:w-0:PORT"), ("w-0:81", "add 81 to the ports"), ("w-0:80", None)],
)
def test_validation_warns_if_an_env_var_asks_for_a_vast_nodes_address_without_naming_a_published_port(
    reference, warning
):
    text = file(f'ports = [80]\n[groups.local]\ncommand = "a"\nenv.AT = "address:{reference}"')

    cautions = [str(one) for one in read(text).cautions if "Vast.ai" in str(one)]

    assert [warning in one for one in cautions] == [True] * bool(warning)


@pytest.mark.process
def test_cluster_start_rejects_a_multi_node_gang_on_vast(fake):
    gang = Group("rank", count=2, together=True, provider="gpu", command="true")
    provider = VastProvider(kind="gpu", **fake.settings())

    with pytest.raises(ShapeError, match="one machine with several GPUs"):
        Cluster.start(ClusterShape(groups=(gang,)), providers=[provider])
    assert not fake.calls("create")


@pytest.mark.process
def test_once_the_daily_vast_quota_is_used_up_searches_fail_locally_and_say_when_it_resets(fake):
    fake.quota, provider = 0, VastProvider(**fake.settings())

    errors = [error_of(provider.list_offers, ANY) for _ in range(2)]
    provider.close()

    assert all("daily quota" in str(one) and " UTC" in str(one) for one in errors)
    assert len(fake.calls("search")) == 1


def test_a_retry_after_header_from_vast_delays_calls_only_to_the_endpoint_that_sent_it(fake, vast):
    fake.retry_after = {"destroy": 40}

    errors = [error_of(vast.destroy, machine) for machine in "12"]

    assert all(30 < one.error.retry_after.total_seconds() <= 40 for one in errors)
    assert (len(fake.calls("destroy")), vast.list({})) == (1, [])
