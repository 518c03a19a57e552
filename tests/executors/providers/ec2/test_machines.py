"""What `Ec2Machines` asks of EC2, and what it makes of the answers.  No machine boots here."""

import os
import stat
from contextlib import ExitStack, closing
from itertools import product
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from cluster_reconciler import ProviderError, RunNodeGroupSpec
from cluster_reconciler.executors.machines import OfferGone, Order, Throttled
from cluster_reconciler.executors.providers.remote.machines.records import MachinePrice
from cluster_reconciler.messages import Disposition
from cluster_reconciler.messages.money import PRICE
from tests.kits.clouds import fake_ec2
from tests.kits.clouds.ec2_kit import cloud_in, shape_of
from tests.kits.clouds.fake_ec2 import REGION, Refusal
from tests.kits.waiting import until

pytestmark = pytest.mark.server

LOCAL_ZONE = (
    "<R><subnetSet><item><subnetId>subnet-1</subnetId><vpcId>vpc-1</vpcId><availabilityZone>"
    "us-east-1-bue-1a</availabilityZone><availableIpAddressCount>9</availableIpAddressCount>"
    "</item></subnetSet></R>"
)
TAGS = {"run": "1"}
EXTRAS = 30 * 0.08 / 730 + 0.005


@pytest.fixture
def cloud(tmp_path):
    with cloud_in(tmp_path) as made:
        yield made


@pytest.fixture
def new(cloud):
    """Makes an object, as each process does."""
    from cluster_reconciler.executors.providers.ec2 import machines

    with ExitStack() as stack:
        yield lambda **more: stack.enter_context(closing(machines.Ec2Machines(REGION, **more)))


@pytest.fixture
def ec2(new):
    return new()


def rent(ec2, shape=None, *, name="a", offer=0, script="echo 'it boots'"):
    shape = shape or shape_of()
    return ec2.rent(Order(name, TAGS, shape, ec2.offers(shape)[offer], script))


def running(cloud, ec2, shape=None, **more):
    name = rent(ec2, shape, **more)
    until(lambda: cloud.instances[name].state == "running", "it runs")
    return name


def failure(call, *arguments, **more):
    with pytest.raises(ProviderError) as raised:
        call(*arguments, **more)
    return raised.value


def need(call, *arguments, **more):
    error = failure(call, *arguments, **more)
    assert error.error.needs_user and error.error.disposition is Disposition.DEFINITE
    return str(error)


def test_only_a_definite_answer_confirms_that_an_instance_is_gone(cloud, ec2):
    name = running(cloud, ec2)
    assert not ec2.is_gone(name)

    cloud.lag = 3600
    assert not ec2.is_gone(name)

    cloud.lag = 0
    cloud.end(name, "Server.SpotInstanceTermination")
    assert ec2.is_gone(name)
    assert ec2.is_gone("i-0123456789abcdef0")


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    where = "cluster_reconciler.executors.providers.ec2.machines.monotonic"
    monkeypatch.setattr(where, lambda: clock.now)
    return clock


def aged_out(cloud, ec2):
    name = running(cloud, ec2)
    cloud.end(name, "Client.UserInitiatedShutdown")
    cloud.age_out(name)
    return name


def test_an_instance_that_ec2_has_forgotten_is_gone_after_minutes_of_empty_answers(
    cloud, new, clock
):
    name, morning = aged_out(cloud, new()), new()

    assert not morning.list(TAGS) and not morning.is_gone(name)
    clock.now += 299
    assert not morning.is_gone(name)
    clock.now += 1

    assert morning.is_gone(name) and morning.destroy(name)


def test_an_instance_that_ec2_has_forgotten_is_gone_at_once_if_others_are_listed(cloud, new):
    name, other, morning = aged_out(cloud, new()), running(cloud, new()), new()

    assert [machine.id for machine in morning.list(TAGS)] == [other]

    assert morning.is_gone(name)


@pytest.mark.parametrize("is_listed", [False, True])
def test_empty_answers_count_anew_once_ec2_has_shown_the_instance(cloud, ec2, clock, is_listed):
    name = running(cloud, ec2)
    cloud.lag = 3600
    assert not ec2.is_gone(name)
    cloud.lag = 0
    assert ec2.list(TAGS) if is_listed else not ec2.is_gone(name)

    clock.now += 600
    cloud.lag = 3600

    assert not ec2.is_gone(name)


def test_empty_answers_to_another_account_never_confirm_a_loss(cloud, new, clock, monkeypatch):
    name = aged_out(cloud, new())
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", fake_ec2.OTHER_KEY_ID)
    other = new()
    cloud.faults["DescribeInstances"] += [(200, "<R><reservationSet/></R>")] * 2

    assert not other.is_gone(name)
    clock.now += 600

    assert f"belongs to the AWS account {cloud.account}" in need(other.is_gone, name)


def our_group(cloud):
    [group] = cloud.backend.describe_security_groups(filters={"group-name": ["cluster-reconciler"]})
    return group


def rules_of(group):
    return {
        (rule.ip_protocol, rule.from_port, rule.ip_range.get("CidrIp") or "itself")
        for rule in group.ingress_rules
    }


def findings(ec2, shape=None, count=2):
    return ec2.diagnose([RunNodeGroupSpec(1, "w", count=count, shape=shape or shape_of())])


# -- the request ----------------------------------------------------------------------------------


def test_ec2_rent_defaults_to_a_self_terminating_instance_with_a_restricted_security_group(
    cloud, ec2
):
    name = running(cloud, ec2)

    one, address = cloud.instances[name], ec2.address(name)
    assert {
        "InstanceInitiatedShutdownBehavior": "terminate",
        "MetadataOptions.HttpTokens": "required",
        "BlockDeviceMapping.1.DeviceName": "/dev/sda1",
        "BlockDeviceMapping.1.Ebs.VolumeSize": "30",
        "BlockDeviceMapping.1.Ebs.DeleteOnTermination": "true",
        "TagSpecification.2.ResourceType": "volume",
    }.items() <= one.request.items()
    assert one.user_data["bootcmd"][0] == ["/bin/sh", "-c", "echo 'it boots'"]
    assert rules_of(our_group(cloud)) == {("tcp", 22, "0.0.0.0/0"), ("-1", None, "itself")}
    assert "KeyName" not in one.request
    assert (address.host, address.peer_host, address.user) == (one.public, one.private, "ubuntu")
    assert address.host_key == fake_ec2.SOME_HOST_KEY and not address.trust_first_key
    assert stat.S_IMODE(os.stat(address.key_file).st_mode) == 0o600
    assert ec2.list(TAGS)[0].price == pytest.approx(one.price, abs=1e-6)


def test_the_default_ec2_image_matches_the_architecture_and_gpu(cloud, ec2):
    for kind, parameter, disk in (
        ("m6g.large", fake_ec2.UBUNTU.format("arm64"), "30"),
        ("g5.xlarge", fake_ec2.DRIVERS.format("x86_64"), "95"),
        ("g5g.xlarge", fake_ec2.DRIVERS.format("arm64"), "80"),
    ):
        request = cloud.instances[rent(ec2, shape_of(kind), name=kind)].request

        assert request["ImageId"] == cloud.parameters[parameter]
        assert request["BlockDeviceMapping.1.Ebs.VolumeSize"] == disk


def test_encrypted_covers_every_ebs_disk_of_the_image_and_is_not_sent_unless_set(cloud, ec2):
    image = cloud.add_image("debian-12")
    second = "<item><deviceName>/dev/sdf</deviceName><ebs><volumeSize>5</volumeSize></ebs></item>"
    cloud.images[image] = cloud.images[image].replace("</blockDevice", f"{second}</blockDevice")

    plain, encrypted = (
        cloud.instances[rent(ec2, shape_of(image=image, **keys))].request
        for keys in ({}, {"encrypted": True})
    )

    assert {key: encrypted[key] for key in encrypted.keys() - plain.keys()} == {
        f"BlockDeviceMapping.{number}.Ebs.Encrypted": "true" for number in (1, 2)
    }


def test_an_account_that_forbids_unencrypted_disks_gets_the_advice_to_encrypt(cloud, ec2):
    cloud.forbids_unencrypted = True

    [finding] = (one for one in findings(ec2) if one.level == "error")

    for said in need(rent, ec2), str(finding):
        assert "set `encrypted = true`" in said and "ec2.md" not in said
    assert rent(ec2, shape_of(encrypted=True)) in cloud.instances


def test_encryption_is_not_advised_if_it_is_set(cloud, ec2):
    message = fake_ec2.explicit_deny("ec2:RunInstances", "volume")
    cloud.faults["RunInstances"].append(Refusal("UnauthorizedOperation", message, 403))

    said = need(rent, ec2, shape_of(encrypted=True))

    assert "administrator" in said and "encrypted" not in said


@pytest.mark.parametrize(
    ("message", "is_overruled"),
    [
        (fake_ec2.explicit_deny("ec2:RunInstances", "instance"), True),
        ("not authorized because no service control policy allows the action", True),
        ("not authorized because no identity-based policy allows the action", False),
    ],
)
def test_the_iam_policy_is_advised_only_where_it_can_help(cloud, ec2, message, is_overruled):
    cloud.faults["RunInstances"].append(Refusal("UnauthorizedOperation", message, 403))
    cloud.faults["GetProducts"].append(Refusal("AccessDeniedException", message))
    cloud.faults["StopInstances"].append(Refusal("UnauthorizedOperation", message, 403))

    said = [need(rent, ec2), *(str(one) for one in findings(ec2) if one.level != "ok")]

    assert len(said) == 3
    for text in said:
        assert ("administrator" in text, "ec2.md" in text) == (is_overruled, not is_overruled)
        assert "encrypted" not in text


@pytest.mark.parametrize("reason", ["Client.InvalidKMSKey.InvalidState", "Client.InternalError"])
def test_an_instance_that_ends_over_its_kms_key_says_to_check_the_key(cloud, ec2, reason):
    cloud.launch_failure = lambda _instance: reason
    rent(ec2)
    until(lambda: not cloud.billing(), "EC2 ends it")

    [machine] = ec2.list(TAGS)

    assert machine.cause.startswith(reason) and "check that the KMS key" in machine.cause
    assert not machine.gone_offer


def test_ec2_rent_uses_the_configured_subnet_security_groups_image_and_profile(cloud, ec2):
    vpc = cloud.backend.create_vpc("10.0.0.0/16").id
    subnet = cloud.backend.create_subnet(vpc, "10.0.1.0/24", availability_zone="us-east-1c").id
    group = cloud.backend.create_security_group("own", "own", vpc).id
    shape = shape_of(
        "t3.micro", image=cloud.add_image("debian-12", size=50), disk=10, subnet=subnet,
        security_groups=group, instance_profile="trainer", public_ip=False,
    )  # fmt: skip
    assert "iam:PassRole" in need(rent, ec2, shape)
    cloud.allowed.add("iam:PassRole")

    one = cloud.instances[running(cloud, ec2, shape)]

    assert one.zone == "us-east-1c" and not cloud.calls["CreateSecurityGroup"]
    assert {
        "NetworkInterface.1.SecurityGroupId.1": group,
        "IamInstanceProfile.Name": "trainer",
        "BlockDeviceMapping.1.Ebs.VolumeSize": "50",
        "CreditSpecification.CpuCredits": "standard",
    }.items() <= one.request.items()
    assert (ec2.address(one.id).host, ec2.address(one.id).user) == (one.private, "admin")
    assert "packages" not in one.user_data


def test_ec2_completes_a_half_created_security_group_without_overwriting_a_rule_that_the_user_edited(
    cloud, new
):
    cloud.faults["AuthorizeSecurityGroupIngress"].append("lost")
    assert failure(rent, new()).error.disposition is Disposition.DEFINITE
    our_group(cloud).ingress_rules[0].ip_range["CidrIp"] = "203.0.113.0/24"

    rent(new())

    assert rules_of(our_group(cloud)) == {("tcp", 22, "203.0.113.0/24"), ("-1", None, "itself")}


def test_ec2_rent_can_be_retried_when_another_process_is_creating_the_security_group(cloud, ec2):
    cloud.faults["CreateSecurityGroup"].append(Refusal("InvalidGroup.Duplicate"))
    cloud.faults["AuthorizeSecurityGroupIngress"].append(Refusal("InvalidPermission.Duplicate"))
    cloud.faults["RunInstances"].append(Refusal("InvalidGroup.NotFound"))

    assert [type(failure(rent, ec2)) for _ in range(2)] == [Throttled, Throttled]
    assert rent(ec2) in cloud.instances


# -- lost replies and errors ----------------------------------------------------------------------


def test_retrying_ec2_rent_after_a_lost_reply_creates_no_second_instance(cloud, ec2):
    cloud.lag = 600
    cloud.faults["RunInstances"] += "lost", Refusal("RequestLimitExceeded", status=503)

    assert failure(rent, ec2).error.disposition is Disposition.AMBIGUOUS
    assert cloud.calls["RunInstances"] == 1 and not ec2.list(TAGS)
    assert isinstance(failure(rent, ec2), Throttled)

    assert [rent(ec2, offer=1, script="later")] == [*cloud.instances]


def test_a_new_reconciler_can_rent_under_the_name_of_a_terminated_ec2_instance(cloud, new):
    first = new()
    assert first.destroy(rent(first))

    assert rent(new()) == cloud.billing()[0].id


def test_ec2_launch_errors_are_classified_as_sold_out_ambiguous_fatal_or_needing_user_action(
    cloud, ec2
):
    for refusal, kind, disposition, needs_user in (
        (Refusal("InsufficientInstanceCapacity", status=500), OfferGone, "definite", False),
        (Refusal("Unsupported"), OfferGone, "definite", False),
        (Refusal("InternalError", status=500), ProviderError, "ambiguous", False),
        (Refusal("IdempotentInstanceTerminated"), ProviderError, "attempt_ending", False),
        (Refusal("PendingVerification"), ProviderError, "definite", True),
        (Refusal("InvalidParameterCombination"), ProviderError, "definite", True),
        (Refusal("RequestExpired"), ProviderError, "definite", True),
    ):
        cloud.faults["RunInstances"].append(refusal)
        cloud.calls.clear()

        error = failure(rent, ec2, name=refusal.code)

        assert isinstance(error, kind) and refusal.code in str(error)
        assert (error.error.disposition, error.error.needs_user) == (disposition, needs_user)
        assert cloud.calls["RunInstances"] == 1


def test_ec2_without_quota_tries_the_next_type_then_names_the_quota_to_raise(cloud, ec2):
    cloud.quotas["g"] = 0
    shape = shape_of("g5.xlarge g4dn.xlarge")

    assert [type(failure(rent, ec2, shape, offer=n)) for n in (0, 1)] == [OfferGone, OfferGone]
    said = need(rent, ec2, shape, offer=-1)

    assert "no quota left for g4dn.xlarge" in said and "--quota-code L-DB2E81BA" in said
    assert cloud.calls["RunInstances"] == 2


def test_ec2_on_the_free_plan_tries_the_next_type_then_suggests_the_paid_plan(cloud, ec2):
    said = "The specified instance type is not eligible for Free Tier"
    cloud.faults["RunInstances"] += [Refusal("InvalidParameterCombination", said)] * 2
    shape = shape_of("m5.large g5.xlarge")

    assert [type(failure(rent, ec2, shape, offer=n)) for n in (0, 1)] == [OfferGone, OfferGone]
    assert "upgrade to the paid plan" in need(rent, ec2, shape, offer=-1)


def test_the_ec2_machine_list_reports_that_the_local_ssh_key_file_has_been_deleted(cloud, ec2):
    os.unlink(ec2.address(running(cloud, ec2)).key_file)

    assert "login-key is lost; put it back" in ec2.list(TAGS)[0].waiting


def test_ec2_provider_lists_the_aws_secret_key_among_the_credentials_to_withhold_from_nodes(
    cloud, ec2
):
    running(cloud, ec2)

    assert ec2.account_keys() == [fake_ec2.SECRET]


def test_an_ec2_quota_error_needs_no_user_action_if_a_terminating_instance_will_free_the_quota(
    cloud, ec2
):
    cloud.quotas["g"], cloud.shutdown_time = 4, 600
    assert ec2.destroy(rent(ec2, shape_of("g5.xlarge")))

    assert not failure(rent, ec2, shape_of("g5.xlarge"), name="b").error.needs_user


def test_missing_or_invalid_aws_credentials_give_an_actionable_error(cloud, new, monkeypatch):
    assert "could not be found" in need(new(profile="nobody").list, TAGS)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "WRONG")
    assert "AWS refuses the credentials (AuthFailure" in need(new().list, TAGS)
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    ec2 = new()
    assert "no AWS credentials; run `aws configure`" in need(ec2.list, TAGS)

    monkeypatch.setenv("AWS_ACCESS_KEY_ID", fake_ec2.KEY_ID)

    assert ec2.list(TAGS) == []


def test_the_aws_profile_setting_overrides_credentials_in_the_environment(
    cloud, new, tmp_path, monkeypatch
):
    keys = f"[lab]\naws_access_key_id={fake_ec2.KEY_ID}\naws_secret_access_key={fake_ec2.SECRET}"
    (tmp_path / "credentials").write_text(keys)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "credentials"))
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "WRONG")

    assert new(profile="lab").list(TAGS) == []


# -- offers ---------------------------------------------------------------------------------------


def test_ec2_offers_follow_the_instance_type_order_and_prefer_the_zone_in_use(cloud, ec2):
    shape = shape_of("m5.large t3.micro")
    zone = cloud.instances[rent(ec2, shape, offer=2)].zone

    offers = ec2.offers(shape)

    assert offers[0].id == f"m5.large@{zone}" != "m5.large@us-east-1a"
    assert offers[-1].id.startswith("t3.micro@")
    assert offers[0].price == pytest.approx(0.096 + EXTRAS, abs=1e-6)


def test_ec2_offers_exclude_instance_types_that_fail_the_gpu_or_max_price_requirement(cloud, ec2):
    def types(**requirements):
        offers = ec2.offers(
            shape_of("m5.large g5.xlarge g4dn.xlarge g4dn.12xlarge", **requirements)
        )
        return [*dict.fromkeys(offer.id.partition("@")[0] for offer in offers)]

    assert types(gpu="T4") == ["g4dn.xlarge", "g4dn.12xlarge"]
    assert types(gpu=2) == ["g4dn.12xlarge"]
    assert types(gpu=1, max_price=0.6) == ["g4dn.xlarge"]
    assert 'gpu = "h100" excludes g5.xlarge, which has 1x A10G' in need(types, gpu="H100")
    assert "the cheapest, m5.large@us-east-1a, costs $0.104" in need(types, max_price=0.1)


def test_ec2_without_instance_type_offers_the_cheapest_types_meeting_the_requirements(cloud, ec2):
    def types(**needs):
        offers = ec2.offers(shape_of("", **needs))
        return [*dict.fromkeys(offer.id.partition("@")[0] for offer in offers)]

    assert types(cpus=2) == ["c5.large", "m5.large", "m7i.large"]
    assert types(memory="8g") == ["m5.large", "m7i.large"]
    assert types(gpu=1) == ["g4dn.xlarge", "g6.xlarge", "g5.xlarge"]
    assert types(gpu="24GB") == ["g6.xlarge", "g5.xlarge"]
    assert types(gpu="16GB") == ["g4dn.xlarge", "g6.xlarge", "g5.xlarge"]
    assert types(gpu="A10G,L4", memory="lots") == ["g6.xlarge", "g5.xlarge"]
    assert types(gpu="T4", cpus=8) == ["g4dn.12xlarge"]
    said = need(types, gpu="h100")
    assert "no x86_64 type in us-east-1a" in said and "fits gpu (h100);" in said
    assert cloud.instances[rent(ec2, shape_of("", gpu="L4"))].type == "g6.xlarge"


def test_machine_options_written_for_an_older_release_still_select_the_same_ec2_instance_type(ec2):
    def first(types, **options):
        return ec2.offers(shape_of(types, **options))[0].id.partition("@")[0]

    assert first("g6.xlarge g4dn.xlarge", gpu="16GB") == "g4dn.xlarge"
    assert first("g6.xlarge c5.large", gpu="16GB") == "g6.xlarge"
    assert first("c5.large m5.large", cpus=64, memory="8g") == "c5.large"
    assert first("c5.large m5.large", memory="8g", enable="memory") == "m5.large"


def test_ec2_offers_are_refused_outside_the_requested_countries_or_continents(cloud, ec2):
    from cluster_reconciler.executors.providers.ec2.regions import location_mismatch

    assert ec2.offers(shape_of(rent_location="DE north-america"))
    assert "us-east-1 lies in US" in need(ec2.offers, shape_of(rent_location="europe"))
    assert "ISO code" in need(ec2.offers, shape_of(rent_location="mars"))
    assert "not known" in location_mismatch("eu-west-9", ["europe"])[0]
    cloud.faults["DescribeSubnets"].append((200, LOCAL_ZONE))
    far = shape_of(subnet="subnet-1", rent_location="US")
    assert "us-east-1-bue-1a may lie in another country" in need(ec2.offers, far)


def test_listing_ec2_offers_fails_with_the_reason_if_the_instance_type_or_image_or_subnet_is_unusable(
    cloud, ec2
):
    for shape, text in (
        (shape_of("m5.lrage"), "EC2 has no instance_type m5.lrage in us-east-1a"),
        (shape_of("p3dn.24xlarge"), "the default has no driver"),
        (shape_of(image="ami-0123"), "us-east-1 has no image ami-0123"),
        (shape_of("m6g.large", image=cloud.add_image("x")), "it is for x86_64"),
        (shape_of(subnet="subnet-0123"), "us-east-1 has no subnet-0123"),
    ):
        assert text in need(ec2.offers, shape)


def test_a_region_without_a_default_vpc_suggests_create_default_vpc(cloud, ec2):
    cloud.backend.subnets.clear()

    assert "aws ec2 create-default-vpc --region us-east-1" in need(ec2.offers, shape_of())


def test_ec2_price_is_unknown_for_a_licensed_image_or_without_pricing_permission(cloud, ec2):
    licensed = cloud.add_image("RHEL-9", more="<platformDetails>Red Hat</platformDetails>")
    assert ec2.offers(shape_of(image=licensed))[0].price is None
    cloud.allowed.remove("pricing:GetProducts")

    assert ec2.offers(shape_of())[0].price is None
    assert "pricing:GetProducts is not allowed" in need(ec2.offers, shape_of(max_price=1))


def test_ec2_offers_come_without_prices_after_three_pricing_api_failures(cloud, ec2):
    cloud.faults["GetProducts"] += ["lost"] * 3

    assert not any(failure(ec2.offers, shape_of()).error.needs_user for _ in range(2))
    assert ec2.offers(shape_of())[0].price is None


# -- spot, listings and the end -------------------------------------------------------------------


def test_a_preempted_spot_instance_stays_listed_as_preempted_until_it_is_destroyed(cloud, new):
    cloud.spot_prices["m5.large", "us-east-1d"] = 0.03
    one = cloud.instances[running(cloud, new(), shape_of(spot=True))]
    ec2 = new()

    [listed] = ec2.list(TAGS)
    assert one.zone == "us-east-1d"
    assert one.request["InstanceMarketOptions.SpotOptions.SpotInstanceType"] == "one-time"
    assert one.request["InstanceMarketOptions.SpotOptions.MaxPrice"] == "0.036000"
    assert listed.price == pytest.approx(one.price, abs=1e-6)

    cloud.preempt(one.id)

    [listed] = new().list(TAGS)
    assert not listed.alive and "preempted" in listed.cause
    assert ec2.destroy(one.id) and ec2.list(TAGS) == new().list(TAGS) == []


def test_the_price_limit_of_a_spot_instance_defaults_to_the_on_demand_price(cloud, new):
    shape = shape_of(spot=True)
    [offer, *_], [capped, *_] = map(new().offers, (shape, shape_of(spot=True, max_price=0.07)))
    name = new().rent(Order("a", TAGS, shape, replace(offer, price=offer.price_limit)))
    until(lambda: cloud.instances[name].state == "running", "it runs")

    cloud.move_spot_price(name, 0.08)

    [listed] = new().list(TAGS)
    assert listed.alive and listed.price == pytest.approx(0.08 + EXTRAS, abs=1e-6)
    assert listed.price_limit == offer.price_limit == pytest.approx(0.096 + EXTRAS, abs=1e-6)
    assert MachinePrice().lease_metadata(listed)[PRICE] == repr(
        offer.price_limit
    )  # As after a takeover.
    assert capped.price_limit == 0.07 and new().offers(shape_of())[0].price_limit is None


@pytest.mark.parametrize(("kind", "is_queued"), [("t3.micro", False), ("t2.micro", True)])
def test_ec2_address_is_withheld_until_the_console_shows_the_host_key(cloud, new, kind, is_queued):
    cloud.console_delay, ec2 = 600, new()
    name = running(cloud, ec2, shape_of(kind))

    [listed] = ec2.list(TAGS)
    assert ec2.address(name) is None
    assert "host key" in listed.waiting and listed.is_queued is is_queued

    cloud.console_delay = 0
    address = ec2.address(name)
    cloud.instances[name].console = "later output has pushed the key out"

    assert address.host_key == fake_ec2.SOME_HOST_KEY and not ec2.list(TAGS)[0].waiting
    assert new().address(name) == address


def test_ec2_destroy_stays_unconfirmed_while_a_new_instance_is_not_yet_visible(cloud, ec2):
    cloud.lag = 600
    name = rent(ec2)

    assert not ec2.destroy(name) and cloud.billing()
    cloud.lag = 0
    assert ec2.destroy(name) and not cloud.billing()


def test_destroying_an_instance_with_another_aws_accounts_credentials_fails_and_names_the_owner(
    cloud, new, monkeypatch
):
    name = rent(new())
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", fake_ec2.OTHER_KEY_ID)

    assert f"belongs to the AWS account {cloud.account}" in need(new().destroy, name)


# -- answers that are not understood --------------------------------------------------------------

ENDED, KEPT = {"shutting-down", "terminated"}, {"stopping", "stopped"}
ECHO = f"bad signature, expected {fake_ec2.SECRET} here"
UNCLEAR = (
    (Refusal("BrandNew", "never seen before"), "BrandNew: never seen before"),
    (Refusal("Unavailable", "come back", status=503), "Unavailable: come back"),
    (Refusal("BrandNew", ECHO), "expected *** here"),
    (Refusal("BrandNew", "x" * 9000), "BrandNew: xxx"),
    ((404, "<html><body>No such page</body></html>"), "404"),
    ((403, f"a proxy says: {ECHO}"), "a proxy says"),
    ((502, ""), "502"),
    ((200, ""), " no "),
    ((200, "{}"), " no "),
    ((200, "<html>Log in to the hotel's network</html>"), " no "),
    ((200, "<R><instancesSet/><reservationSet><item/></reservationSet></R>"), " no "),
    ((200, "<R><instancesSet><item/></instancesSet><imagesSet><item/></imagesSet></R>"), " no "),
)


def test_an_unexpected_aws_response_raises_an_error_for_every_api_operation(cloud, ec2):
    from cluster_reconciler.executors.providers.ec2 import api, catalog, security_group

    name, vpc = running(cloud, ec2), cloud.backend.default_vpc.id
    bare = cloud.backend.create_vpc("10.0.0.0/16").id
    our_group(cloud).ingress_rules.clear()

    def offers():
        return catalog.InstanceCatalog(ec2._api).offers(shape_of(spot=True))

    def group_in(vpc):
        return lambda: security_group.SecurityGroups(ec2._api).ensure_group(vpc)

    def doctor():
        for one in findings(ec2):
            if one.level != "ok":
                raise ProviderError(one.text)

    calls = {
        "DescribeInstances": lambda: ec2.list(TAGS),
        "TerminateInstances": lambda: ec2.destroy(name),
        "StopInstances": lambda: ec2.stop(name),
        "StartInstances": lambda: ec2.resume(name),
        "RunInstances": lambda: rent(ec2, name="b"),
        "GetConsoleOutput": lambda: ec2.address(name),
        "DescribeSubnets": offers,
        "DescribeInstanceTypeOfferings": offers,
        "DescribeInstanceTypes": offers,
        "GetParameter": offers,
        "DescribeImages": offers,
        "GetProducts": offers,
        "DescribeSpotPriceHistory": offers,
        "DescribeSecurityGroups": group_in(vpc),
        "AuthorizeSecurityGroupIngress": group_in(vpc),
        "CreateSecurityGroup": group_in(bare),
        "GetCallerIdentity": doctor,
        "DescribeRouteTables": doctor,
        "GetServiceQuota": doctor,
    }
    assert calls.keys() == api._REQUIRED_FIELDS.keys()
    for (operation, call), (answer, words) in product(calls.items(), UNCLEAR):
        cloud.faults[operation].append(answer)

        error = failure(call)

        said, case = str(error), (operation, answer)
        assert operation in said and words in said, (case, said)
        assert fake_ec2.SECRET not in said and len(said) < 450, case
        if operation == "RunInstances" and not isinstance(answer, Refusal):
            assert error.error.disposition is Disposition.AMBIGUOUS, case
    assert [(one.id, one.alive) for one in ec2.list(TAGS)] == [(name, True)]


def test_an_ec2_instance_missed_by_the_tag_search_stays_in_the_listing(cloud, ec2, monkeypatch):
    name = running(cloud, ec2)
    [before] = ec2.list(TAGS)

    cloud.faults["DescribeInstances"].append((200, "<R><reservationSet/></R>"))
    assert ec2.list(TAGS) == [before]

    cloud.backend.delete_tags([name], TAGS)
    assert ec2.list(TAGS) == ec2.list(TAGS) == [before] and ec2.list({"run": "2"}) == []

    monkeypatch.setenv("AWS_ACCESS_KEY_ID", fake_ec2.OTHER_KEY_ID)
    ec2.close()  # As after credentials that have expired.
    assert f"belongs to the AWS account {cloud.account}" in need(ec2.list, TAGS)


def test_an_ec2_instance_in_an_unrecognized_state_is_assumed_to_be_alive_and_billed(cloud, ec2):
    states = ec2._api._client("ec2").meta.service_model.shape_for("InstanceStateName").enum
    assert {*states} == {"pending", "running", *KEPT, *ENDED}
    one = cloud.instances[running(cloud, ec2)]
    answer = "<R><instancesSet><item><currentState><name>{}</name></currentState></item></instancesSet></R>"
    for state in (*states, "migrating"):
        one.state, one.reason = state, "Server.BrandNew"

        [listed] = ec2.list(TAGS)

        assert listed.alive is (state not in KEPT | ENDED), state
        assert listed.can_resume is (state in KEPT), state
        assert (listed.price_now == 0) is (state in ENDED), state
        assert listed.alive or "Server.BrandNew" in listed.cause, state
        if state not in ENDED:
            cloud.faults["TerminateInstances"].append((200, answer.format(state)))
            assert not ec2.destroy(one.id), state
    assert '"migrating"' in listed.waiting and listed.price_now is None
    assert ec2.address(one.id).host == one.private


def test_ec2_listing_works_without_instance_type_or_spot_price_data(cloud, new):
    cloud.console_delay = 600
    name = running(cloud, new(), shape_of(spot=True))
    cloud.faults["DescribeInstanceTypes"].append((200, "<R><instanceTypeSet/></R>"))
    history = "<R><spotPriceHistorySet><item/></spotPriceHistorySet></R>"
    cloud.faults["DescribeSpotPriceHistory"].append((200, history))

    [listed] = new().list(TAGS)

    assert (listed.id, listed.alive) == (name, True) and listed.price > cloud.instances[name].price


# -- doctor and the policy ------------------------------------------------------------------------


def test_ec2_doctor_passes_a_healthy_account_and_creates_nothing(cloud, ec2, tmp_path):
    groups = len(cloud.backend.describe_security_groups())

    found = findings(ec2)

    assert {one.level for one in found} == {"ok"}
    assert {one.topic for one in found} == {
        "credentials", "rights", "network", "image", "price", "quota",
    }  # fmt: skip
    assert not cloud.instances and len(cloud.backend.describe_security_groups()) == groups
    assert not (tmp_path / "state" / "cluster-reconciler" / "ec2").exists()


def test_ec2_doctor_suggests_the_iam_policy_only_if_the_price_lookup_is_denied(cloud, ec2):
    licensed = cloud.add_image("RHEL-9", more="<platformDetails>Red Hat</platformDetails>")
    cloud.allowed.remove("pricing:GetProducts")

    [denied], [other] = (
        [one for one in findings(ec2, shape) if one.topic == "price"]
        for shape in (shape_of(), shape_of(image=licensed))
    )

    assert "IAM policy" in denied.advice and "choose another" in other.advice


def test_ec2_doctor_reports_an_insufficient_quota(cloud, ec2):
    cloud.quotas["g"] = 4

    [fault] = [one for one in findings(ec2, shape_of("g5.xlarge")) if one.level != "ok"]

    assert fault.level == "error" and "capacity for 1 machines of w, which needs 2" in fault.text
    assert "L-DB2E81BA" in fault.advice


def test_the_documented_iam_policy_lists_exactly_the_required_actions(cloud, new):
    from cluster_reconciler.executors.providers.ec2.catalog import InstanceCatalog

    shape, ec2 = shape_of(spot=True), new()
    for action in sorted(fake_ec2.documented_policy()):
        cloud.allowed = fake_ec2.documented_policy() - {action}
        ec2._catalog = InstanceCatalog(ec2._api)  # It keeps answers.

        faults = [one for one in findings(ec2, shape) if one.level != "ok"]

        assert any(action in one.text and one.advice for one in faults), (action, faults)
        assert all(len(one.text) < 300 for one in faults)
    cloud.allowed = fake_ec2.documented_policy()

    name = running(cloud, ec2, shape)

    assert ec2.address(name) and ec2.list(TAGS) and ec2.destroy(name)
    assert cloud.used == fake_ec2.documented_policy()
