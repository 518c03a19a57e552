"""Checks an account for `doctor`.  Every request that could change something is a dry run."""

import re
from collections import Counter
from collections.abc import Iterator, Sequence

from cluster_reconciler.executors.machines import Order
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.ec2 import launch, security_group
from cluster_reconciler.executors.providers.ec2.api import (
    DENIED,
    AwsApi,
    AwsRefused,
    Json,
    build_filters,
)
from cluster_reconciler.executors.providers.ec2.catalog import (
    Denied,
    InstanceCatalog,
    InstanceChoice,
    ec2_options_of,
)
from cluster_reconciler.executors.renting import Finding, Offer, failed_check
from cluster_reconciler.messages import DesiredNodeShape, RunNodeGroupSpec
from cluster_reconciler.messages.money import dollars

_QUOTAS = {
    r"(g|gr|vt)\d": ("L-DB2E81BA", "L-3819A6DF"),
    r"p\d": ("L-417A185B", "L-7212CCBC"),
    r"([acdhimrtz]|im|is)\d": ("L-1216C47A", "L-34B43A08"),
}
"""The codes of the on-demand and the spot quota, keyed by a regex for the instance family."""
_RETRY_ADVICE = "try again later"
_DUMMY_INSTANCE_ID = "i-1234567890abcdef0"


def _quota_code(instance_type: str, *, is_spot: bool) -> str | None:
    """Return AWS's id for the vCPU quota that covers this instance type, or None if unknown."""
    matches = (codes[is_spot] for form, codes in _QUOTAS.items() if re.match(form, instance_type))
    return next(matches, None)


def quota_advice(instance_type: str, region: str, *, is_spot: bool) -> str:
    """Return advice on how to request a higher vCPU quota for this instance type."""
    if (code := _quota_code(instance_type, is_spot=is_spot)) is None:
        return "ask for more vCPUs in the Service Quotas console"
    command = "aws service-quotas request-service-quota-increase --service-code ec2"
    return f"ask for more: `{command} --quota-code {code} --region {region} --desired-value VCPUS`"


def diagnose(
    api: AwsApi, catalog: InstanceCatalog, groups: Sequence[RunNodeGroupSpec]
) -> list[Finding]:
    """Check credentials, permissions, network, offers and quotas, reporting each finding once."""
    try:
        caller = api.call("sts:GetCallerIdentity")
    except ProviderError as error:
        return [failed_check("credentials", error, _RETRY_ADVICE)]
    findings = [Finding("credentials", "ok", f"{caller['Arn']} in {api.region}")]
    findings += _check_instance_permissions(api)
    for group in groups:
        topic = "network"
        try:
            subnets = [*catalog.subnet_by_zone(group.shape).values()]
            findings += _check_network(api, group.shape, subnets)
            topic = "offers"
            offers, choices = (
                catalog.offers(group.shape),
                catalog.fitting_instance_types(group.shape),
            )
            offered = {offer.id.partition("@")[0] for offer in offers}
            choices = [choice for choice in choices if choice.instance_type in offered]
            findings += _check_offers(catalog, group, offers, choices)
            topic = "rights"
            findings += _check_launch_permission(api, group.shape, offers[0], choices[0])
            topic = "quota"
            findings.append(_check_vcpu_quota(api, group, choices))
        except ProviderError as error:
            findings.append(failed_check(topic, error, _RETRY_ADVICE))
    return list(dict.fromkeys(findings))


def _check_permission(api: AwsApi, action: str, **request: object) -> Finding:
    """Make a dry run of an AWS action, and return a `doctor` finding on whether it is allowed."""
    try:
        api.call(action, DryRun=True, **request)
    except AwsRefused as error:
        # EC2 rejected our dummy instance id before it checked the permission.  Report "ok", because
        # nothing suggests that the permission is missing.
        if error.code.startswith("InvalidInstanceID"):
            return Finding("rights", "ok", f"{action} cannot be checked without an instance")
        advice = error.cause_and_advice().advice
        if error.code in DENIED and _DUMMY_INSTANCE_ID in str(request):
            text = f"{action} is not allowed, unless the policy limits it to tagged instances"
            return Finding("rights", "warning", text, advice)
        if error.code in DENIED:
            return Finding("rights", "error", f"{action} is not allowed", advice)
        if error.code != "DryRunOperation":
            raise
    return Finding("rights", "ok", action)


def _check_instance_permissions(api: AwsApi) -> Iterator[Finding]:
    """Yield `doctor` findings on the rights to inspect, start, stop and terminate instances."""
    try:
        yield _check_permission(api, "ec2:DescribeInstances")
        yield _check_permission(api, "ec2:GetConsoleOutput", InstanceId=_DUMMY_INSTANCE_ID)
        yield _check_permission(api, "ec2:StartInstances", InstanceIds=[_DUMMY_INSTANCE_ID])
        yield _check_permission(api, "ec2:StopInstances", InstanceIds=[_DUMMY_INSTANCE_ID])
        yield _check_permission(api, "ec2:TerminateInstances", InstanceIds=[_DUMMY_INSTANCE_ID])
    except ProviderError as error:
        yield failed_check("rights", error, _RETRY_ADVICE)


def _check_network(api: AwsApi, shape: DesiredNodeShape, subnets: list[Json]) -> Iterator[Finding]:
    """Yield `doctor` findings on the VPC, its routes to the internet, and our security group."""
    vpc = subnets[0]["VpcId"]
    zones = ", ".join(sorted(entry["AvailabilityZone"] for entry in subnets))
    name = vpc if ec2_options_of(shape).subnet else f"the default VPC {vpc}"
    yield Finding("network", "ok", f"{name}, in {zones}")
    if ec2_options_of(shape).public_ip:
        tables = api.call_all_pages(
            "ec2:DescribeRouteTables", "RouteTables", Filters=build_filters(vpc_id=vpc)
        )
        for subnet in (entry["SubnetId"] for entry in subnets):
            if not _has_internet_gateway(tables, subnet):
                text = f"{subnet} has no route to an internet gateway, so no login reaches it"
                advice = "name a public subnet, or set public_ip = false and run inside the VPC"
                yield Finding("network", "warning", text, advice)
    if ec2_options_of(shape).security_groups:
        return
    group = security_group.find_security_group(api, vpc)
    for rule in group["IpPermissions"] if group else ():
        ranges = [*rule.get("IpRanges", ()), *rule.get("Ipv6Ranges", ())]
        if ranges and (rule.get("FromPort"), rule.get("ToPort")) != (22, 22):
            text = f"the security group {security_group.NAME} opens more than SSH"
            yield Finding("network", "warning", text, "remove that rule unless you need it")
    if group is None:
        yield _check_permission(api, "ec2:CreateSecurityGroup", **security_group.NEW, VpcId=vpc)
        if default := security_group.find_security_group(api, vpc, "default"):
            rules = {"GroupId": default["GroupId"], "IpPermissions": [security_group.SSH]}
            yield _check_permission(api, "ec2:AuthorizeSecurityGroupIngress", **rules)


def _has_internet_gateway(tables: list[Json], subnet: str) -> bool:
    """Return whether the subnet's route table, among `tables`, leads to an internet gateway."""
    links = [(link, table) for table in tables for link in table.get("Associations", ())]
    associated = [table for link, table in links if link.get("SubnetId") == subnet]
    main = [table for link, table in links if link.get("Main")]
    routes = [route for table in associated or main for route in table["Routes"]]
    return any(route.get("GatewayId", "").startswith("igw-") for route in routes)


def _check_offers(
    catalog: InstanceCatalog,
    group: RunNodeGroupSpec,
    offers: list[Offer],
    choices: list[InstanceChoice],
) -> Iterator[Finding]:
    """Yield `doctor` findings on the group's images, its lowest price, and any unknown prices."""
    for choice in choices:
        image = f"{choice.image['ImageId']} ({choice.image.get('Name')})"
        yield Finding("image", "ok", f"{image}, as {choice.user}")
    prices = [offer.price for offer in offers if offer.price is not None]
    if prices:
        text = f"{group.group_id}: {len(prices)} offers from {dollars(min(prices))} per hour"
        yield Finding("price", "ok", text)
    for why in (catalog.unpriced[offer.id] for offer in offers if offer.price is None):
        advice = (
            why.advice if isinstance(why, Denied) else "choose another, or run without a budget"
        )
        yield Finding("price", "warning", f"a price is unknown: {why}", advice)


def _check_launch_permission(
    api: AwsApi, shape: DesiredNodeShape, offer: Offer, choice: InstanceChoice
) -> Iterator[Finding]:
    """Make a dry run of launching an instance, and yield an "ok" finding for `doctor`.

    Raises ProviderError if AWS would refuse the launch.
    """
    groups = [*ec2_options_of(shape).security_groups]
    if not groups and (
        ours := security_group.find_security_group(api, choice.subnets[offer.place]["VpcId"])
    ):
        groups = [ours["GroupId"]]
    order = Order("dry-run", {}, shape, offer)
    request = launch.build_launch_request(order, choice, groups=groups, login_key="", extras=0)
    try:
        api.call("ec2:RunInstances", DryRun=True, **request)
    except AwsRefused as error:
        if error.code != "DryRunOperation":
            raise launch.translate_launch_error(error, offer.id) from None
    yield Finding("rights", "ok", "ec2:RunInstances, with its tags")


def _check_vcpu_quota(
    api: AwsApi, group: RunNodeGroupSpec, choices: list[InstanceChoice]
) -> Finding:
    """Check that the vCPU quota is enough for the group, ignoring instances that already run."""
    spot = ec2_options_of(group.shape).spot
    capacity = Counter[str]()
    descriptions = {}
    for choice in choices:
        name = choice.instance_type
        try:
            if (code := _quota_code(name, is_spot=spot)) is None:
                raise ProviderError(
                    "quota check skipped: no AWS vCPU quota is known for this instance type"
                )
            quota = api.call("servicequotas:GetServiceQuota", ServiceCode="ec2", QuotaCode=code)
        except ProviderError as error:
            text = f"the quota for {name} cannot be read: {error.cause_and_advice().cause}"
            return Finding("quota", "warning", text, "look it up in the Service Quotas console")
        cpus = int(quota["Quota"]["Value"])
        capacity[code] = max(capacity[code], cpus // choice.cpus)
        descriptions[code] = f'"{quota["Quota"]["QuotaName"]}" is {cpus} vCPUs'
    room = capacity.total()
    text = (
        f"{' and '.join(descriptions.values())}: capacity for {room} machines of {group.group_id}"
    )
    if room >= group.at_once:
        return Finding("quota", "ok", text)
    advice = quota_advice(choices[0].instance_type, api.region, is_spot=spot)
    return Finding("quota", "error", f"{text}, which needs {group.at_once}", advice)
