"""Builds EC2 offers from the instance types, images, subnets and prices that fit a group."""

import json
import math
from collections.abc import Callable, Iterable
from contextlib import suppress
from copy import copy
from datetime import UTC, datetime
from functools import partial
from time import monotonic
from typing import Any

from msgspec import Struct
from msgspec.structs import asdict, replace

from cluster_reconciler.executors.machines import Throttled
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common import resources
from cluster_reconciler.executors.providers.common.options import ENABLE, OF_CLOUDS, ProviderOptions
from cluster_reconciler.executors.providers.ec2.api import (
    DENIED,
    AwsApi,
    AwsRefused,
    CredentialsExpired,
    Json,
    build_filters,
    user_action_error,
)
from cluster_reconciler.executors.providers.ec2.regions import location_mismatch
from cluster_reconciler.executors.providers.gpus.key import (
    matches_gpu_model,
    parse_gpu_alternatives,
    parse_gpu_model,
)
from cluster_reconciler.executors.renting import Offer
from cluster_reconciler.messages import DesiredNodeShape
from cluster_reconciler.messages.money import dollars, parse_price_or_zero

PUBLIC_IP_PRICE = 0.005
"""The hourly price of a public IP address in US dollars, which is the same in all regions."""
HOURS_A_MONTH = 730
SPOT_FRESH_S, UNKNOWN_S = 60.0, 30.0
PRICE_FAILURES_MAX = 3
"""The number of failed price requests in a row after which prices are treated as unknown.  A run
without a budget can then rent machines anyway.
"""
CACHE_S = 600.0
DISK_GB, FREE_GB = 30, 20
"""The default disk has at least DISK_GB in total, and at least FREE_GB more than its image."""
SPOT_HEADROOM = 1.2
"""The factor by which our price limit exceeds the current spot price, even on a tight budget.  AWS
ends a spot instance as soon as its price passes the limit.
"""
CHOSEN_MAX, PRICE_RATIO_MAX = 8, 2.0
"""Limits on the automatic choice of instance types: at most CHOSEN_MAX types, none of which costs
more than PRICE_RATIO_MAX times the price of the cheapest.
"""

_LINUX = {
    "operatingSystem": "Linux",
    "tenancy": "Shared",
    "preInstalledSw": "NA",
    "capacitystatus": "Used",
}
_UBUNTU_IMAGE = "/aws/service/canonical/ubuntu/server/24.04/stable/current/{}/hvm/ebs-gp3/ami-id"
_GPU_IMAGE = (
    "/aws/service/deeplearning/ami/{}/base-oss-nvidia-driver-gpu-ubuntu-24.04/latest/ami-id"
)
_UNSUPPORTED_GPUS = {"K520", "K80", "M60", "V100"}
"""The GPU models that are too old for the NVIDIA driver in the default machine image."""
_UNUSABLE = {"invalid", "deregistered", "failed", "error", "disabled"}
"""The states from which an image will never become available."""
_USERS = {"ubuntu": "ubuntu", "debian": "admin", "rocky": "rocky", "fedora": "fedora"}


class Unknown(Exception):
    """Raised when a price cannot be found out.  The message says why."""


class Denied(Unknown):
    """Raised when the credentials are not allowed to read a price."""

    def __init__(self, cause: str, advice: str = "") -> None:
        super().__init__(cause)
        self.advice = advice


class Prices:
    """Looks up and caches EC2 prices, in US dollars per hour.

    Methods raise Unknown if a price is not available, and ProviderError for a failure that is worth
    retrying.
    """

    def __init__(self, api: AwsApi) -> None:
        self._api = api
        self._listed: dict[str, float] = {}
        self._of_types: dict[str, float] = {}
        self._spot: dict[str, tuple[float, dict[str, float]]] = {}
        self._failures = 0
        self._unknown_until = 0.0
        self._unknown = Unknown()

    def on_demand_price(self, instance_type: str) -> float:
        """Return the type's hourly on-demand price, for Linux on shared hardware."""
        return self._cached_list_price(instance_type, instanceType=instance_type, **_LINUX)

    def all_on_demand_prices(self) -> dict[str, float]:
        """Return the on-demand prices of all types in the region, using about ten bulk calls."""
        if not self._of_types:
            highest: dict[str, float] = {}
            for name, price in self._query_price_list(_LINUX):
                highest[name] = max(price, highest.get(name, 0.0))
            self._of_types = {name: price for name, price in highest.items() if price}
            self._listed |= self._of_types
        return self._of_types

    def disk(self, size_gb: int) -> float:
        """Return the hourly price of a gp3 disk of this size with baseline performance."""
        a_month = self._cached_list_price("gp3 disks", productFamily="Storage", volumeApiName="gp3")
        return size_gb * a_month / HOURS_A_MONTH

    def spot(self, instance_type: str, zone: str) -> float:
        """Return the type's current hourly spot price in this zone."""
        until, prices = self._spot.get(instance_type, (0.0, {}))
        if monotonic() >= until:
            try:
                history = self._api.call_all_pages(
                    "ec2:DescribeSpotPriceHistory",
                    "SpotPriceHistory",
                    StartTime=datetime.now(UTC),
                    InstanceTypes=[instance_type],
                    ProductDescriptions=["Linux/UNIX"],
                )
            except AwsRefused as error:
                if error.code not in DENIED:
                    raise
                raise Denied(
                    "spot prices cannot be read: ec2:DescribeSpotPriceHistory is not allowed",
                    error.cause_and_advice().advice,
                ) from None
            history.sort(key=lambda entry: entry["Timestamp"])
            latest = {
                entry["AvailabilityZone"]: parse_price_or_zero(entry["SpotPrice"])
                for entry in history
            }
            prices = {name: price for name, price in latest.items() if price}
            self._spot[instance_type] = monotonic() + SPOT_FRESH_S, prices
        if zone not in prices:
            raise Unknown(f"there is no spot price for {instance_type} in {zone}")
        return prices[zone]

    def _cached_list_price(self, product: str, **fields: str) -> float:
        """Return the price in USD that the AWS price list gives for the filters `fields`.

        The result is cached under the name `product`.  Raises Unknown if no price is listed.
        """
        if product not in self._listed:
            # Take the highest matching price.  AWS may also list the same instance type for
            # reserved blocks, at a price of 0.
            if not (
                price := max((amount for _, amount in self._query_price_list(fields)), default=0.0)
            ):
                raise Unknown(f"AWS lists no price for {product} in {self._api.region}")
            self._listed[product] = price
        return self._listed[product]

    def _query_price_list(self, fields: dict[str, str]) -> list[tuple[str, float]]:
        """Look up on-demand prices in the AWS price list for this region, filtered by `fields`.

        Return pairs of instance type and price in USD.  The type is "" for products that are not
        instances.
        """
        wanted = [
            {"Type": "TERM_MATCH", "Field": field, "Value": value}
            for field, value in {**fields, "regionCode": self._api.region}.items()
        ]
        if monotonic() < self._unknown_until:
            raise copy(self._unknown)
        try:
            products = self._api.call_all_pages(
                "pricing:GetProducts", "PriceList", ServiceCode="AmazonEC2", Filters=wanted
            )
        except CredentialsExpired:
            raise
        except ProviderError as error:
            self._failures += not isinstance(error, Throttled)
            if not error.error.needs_user and self._failures < PRICE_FAILURES_MAX:
                raise
            cause, advice = error.cause_and_advice()
            if error.error.needs_user:
                if isinstance(error, AwsRefused) and error.code in DENIED:
                    cause = "pricing:GetProducts is not allowed"
                self._unknown = Denied(f"prices cannot be read: {cause}", advice)
            else:
                self._unknown = Unknown("the AWS price service pricing:GetProducts does not answer")
            self._unknown_until = monotonic() + UNKNOWN_S
            raise copy(self._unknown) from None
        self._failures = 0
        try:
            return [
                (
                    product["product"]["attributes"].get("instanceType", ""),
                    float(dimension["pricePerUnit"].get("USD", 0)),
                )
                for product in map(json.loads, products)
                for term in product["terms"].get("OnDemand", {}).values()
                for dimension in term["priceDimensions"].values()
            ]
        except (AttributeError, LookupError, TypeError, ValueError) as error:
            raise Unknown(f"cannot parse AWS's response to pricing:GetProducts ({error})") from None


class InstanceGpus(Struct, frozen=True):
    """The GPUs of one instance type."""

    maker: str = ""
    model: str = ""
    count: int = 0
    """The number of GPUs.  0 together with a model means a fraction of one GPU."""
    memory_mb: int = 0

    def __str__(self) -> str:
        return f"{self.count or 'a part of 1'}x {self.model}" if self.model else "no GPU"


class InstanceChoice(Struct, frozen=True):
    """An instance type with the image and the disks that it would get, and where it can run."""

    instance_type: str
    about: Json
    """EC2's description of the instance type."""
    image: Json
    disks: dict[str, int]
    """The size in GB of each disk that the instance would get, by device name."""
    user: str
    subnets: dict[str, Json]
    """The subnet to launch in, for each availability zone that offers this instance type."""

    @property
    def cpus(self) -> int:
        """Return the type's number of vCPUs, which is what quotas count."""
        return int(self.about["VCpuInfo"]["DefaultVCpus"])


class Ec2Options(ProviderOptions, frozen=True):
    """The keys of `shape.options` that the EC2 provider uses."""

    opt_in = OF_CLOUDS

    instance_type: tuple[str, ...] = ()
    subnet: tuple[str, ...] = ()
    security_groups: tuple[str, ...] = ()
    instance_profile: str = ""
    user: str = ""
    gpu: str = ""
    cpus: str = ""
    memory: str = ""
    rent_location: tuple[str, ...] = ()
    max_price: str = ""
    spot: bool = False
    public_ip: bool = True
    """Whether the instance gets a public IP address.  If not, logins use its private address."""
    encrypted: bool = False


def ec2_options_of(shape: DesiredNodeShape) -> Ec2Options:
    """Return the shape's EC2 options, with duplicates removed from lists."""
    options = Ec2Options.of(shape.options)
    # `cpus` and `memory` are ignored by default, so that shapes from older releases keep their
    # meaning.  Those releases required `instance_type`, so a shape without it is new, and we can
    # enable both options.
    if not options.instance_type:
        options = Ec2Options.of({**shape.options, ENABLE: " ".join(OF_CLOUDS)})
    lists = {name: value for name, value in asdict(options).items() if isinstance(value, tuple)}
    return replace(options, **{name: tuple(dict.fromkeys(value)) for name, value in lists.items()})


class InstanceCatalog:
    """Finds the EC2 instance types, images and subnets that meet a node's requirements, and what
    they cost.

    Methods only read from the AWS account.  They raise ProviderError on failure.
    """

    def __init__(self, api: AwsApi) -> None:
        self.prices = Prices(api)
        self._api = api
        self.unpriced: dict[str, Unknown] = {}
        """The latest reason why an offer had no price, by offer id."""
        self._answers: dict[str, tuple[float, Any]] = {}

    def fitting_instance_types(self, shape: DesiredNodeShape) -> list[InstanceChoice]:
        """Return the instance types that meet the shape's requirements, in the order to try them.

        The candidates are the types in the `instance_type` option, or the cheapest types if that
        option is unset.  Raises ProviderError if no type fits.
        """
        subnets = self.subnet_by_zone(shape)
        choices = []
        unfit = []
        self._require_allowed_country(ec2_options_of(shape).rent_location, subnets)
        for name in ec2_options_of(shape).instance_type or self._cheapest_types(shape):
            zones = sorted(self._zones_offering(name) & subnets.keys())
            if not zones:
                unfit.append(f"EC2 has no instance_type {name} in {', '.join(sorted(subnets))}")
            elif objection := _why_instance_type_unfit(
                about := self.describe_instance_type(name), shape
            ):
                unfit.append(objection)
            else:
                image = self._resolve_image(about, shape)
                where = {zone: subnets[zone] for zone in zones}
                if image["Architecture"] in about["ProcessorInfo"]["SupportedArchitectures"]:
                    user = ec2_options_of(shape).user or _guess_login_user(image, shape)
                    choices.append(
                        InstanceChoice(
                            name, about, image, _disk_sizes_gb(image, shape), user, where
                        )
                    )
                else:
                    unfit.append(f"image excludes {name}: it is for {image['Architecture']}")
        if not choices:
            raise user_action_error(
                ", and ".join(unfit),
                "relax the group's requirements, or list other types in `instance_type`",
            )
        return sorted(choices, key=lambda choice: _has_excess_gpu_memory(choice.about, shape))

    def _require_allowed_country(self, location: tuple[str, ...], zones: Iterable[str]) -> None:
        """Raise ProviderError if the region or a zone may be outside the allowed countries.

        `location` is the user's setting.  If it is empty, all countries are allowed.
        """
        try:
            if why := location_mismatch(self._api.region, location):
                raise user_action_error(*why)
        except ValueError as error:
            raise user_action_error(
                f"`location` has an invalid value: {' '.join(location)}", f"write {error}"
            ) from None
        for zone in zones if location else ():
            if zone[:-1] != self._api.region:
                cause = f"the local zone {zone} may lie in another country than its region"
                raise user_action_error(
                    cause, "set `subnet` to a subnet outside the local zone, or remove `location`"
                )

    def _cheapest_types(self, shape: DesiredNodeShape) -> list[str]:
        """Return the few cheapest instance types that have the GPUs, CPUs and memory of `shape`.

        They are sorted by on-demand price.  Raises ProviderError if there is none.
        """
        options = ec2_options_of(shape)
        zones = self.subnet_by_zone(shape).keys()
        has_gpu = options.gpu or shape.gpu_name or shape.min_gpu_ram_mb
        if not (has_gpu or any(_required_cpus_and_memory(options))):
            raise user_action_error(
                "cannot choose an EC2 machine: the group has no `instance_type`",
                "set `instance_type`, or set `gpu`, `cpus` or `memory` to get the cheapest type "
                "that fits",
            )
        try:
            prices = self.prices.all_on_demand_prices()
        except Unknown as why:
            cause = f"the cheapest type cannot be chosen, because {why}"
            raise user_action_error(
                cause,
                "check that your AWS credentials can call pricing:GetProducts, or choose a type "
                "yourself with `instance_type`",
            ) from None
        ask = partial(
            self._api.call_all_pages, "ec2:DescribeInstanceTypes", "InstanceTypes", MaxResults=100
        )
        all_types = self._cached_query("types", ask)
        processor = self._resolve_image({}, shape)["Architecture"] if shape.image else "x86_64"
        fitting = {
            about["InstanceType"]
            for about in all_types
            if processor in about["ProcessorInfo"]["SupportedArchitectures"]
            and _gpus_of_instance_type(about).maker == ("NVIDIA" if has_gpu else "")
            # Skip burstable types, which are slow under steady load.  Also skip Xen types, whose
            # console is slow to show the SSH host key that we need for the login.
            and not (about.get("BurstablePerformanceSupported") or about.get("Hypervisor") == "xen")
            and not _why_instance_type_unfit(about, shape)
        }
        chosen: list[str] = []
        for name in sorted(fitting & prices.keys(), key=lambda name: (prices[name], name)):
            is_dear = bool(chosen) and prices[name] > PRICE_RATIO_MAX * prices[chosen[0]]
            if is_dear or len(chosen) == CHOSEN_MAX:
                break
            if self._zones_offering(name) & zones:
                chosen.append(name)
        if not chosen:
            needs = {
                "gpu": options.gpu or shape.gpu_name,
                "min_gpu_ram_mb": shape.min_gpu_ram_mb,
                "cpus": options.cpus,
                "memory": options.memory,
            }
            asked = ", ".join(f"{key} ({value})" for key, value in needs.items() if value)
            cause = f"no {processor} type in {', '.join(sorted(zones))} fits {asked}"
            raise user_action_error(
                cause, "ask for fewer resources, use another `region`, or set `instance_type`"
            )
        return chosen

    def offers(self, shape: DesiredNodeShape) -> list[Offer]:
        """Return an offer for each fitting type in each zone.  Raises ProviderError if there is
        none.
        """
        limit = float(ec2_options_of(shape).max_price or math.inf)
        all_offers = [
            self._build_offer(choice, zone, shape, limit)
            for choice in self.fitting_instance_types(shape)
            for zone in choice.subnets
        ]
        fitting = [offer for offer in all_offers if (offer.price or math.inf) <= limit]
        if fitting:
            return fitting
        excludes = f"max_price = {limit:g} excludes every type that fits"
        best = min(all_offers, key=lambda offer: offer.price or math.inf)
        if best.price is None:
            cause = f"{excludes}, because {best.details['no price']}"
            raise user_action_error(
                cause,
                "to rent a machine whose price is unknown, remove `max_price`",
            )
        cause = f"{excludes}: the cheapest, {best.id}, costs {dollars(best.price)} per hour"
        raise user_action_error(cause, "raise `max_price`, or ask for a cheaper instance type")

    def disk_and_ip_price(self, choice: InstanceChoice, shape: DesiredNodeShape) -> float:
        """Return the hourly price of the disks and the public address.  May raise Unknown."""
        address = PUBLIC_IP_PRICE if ec2_options_of(shape).public_ip else 0
        return self.prices.disk(sum(choice.disks.values())) + address

    def subnet_by_zone(self, shape: DesiredNodeShape) -> dict[str, Json]:
        """Return one subnet for each zone, preferring the subnet with the most free addresses."""
        subnet_ids = [*ec2_options_of(shape).subnet]
        wanted = (
            build_filters(subnet_id=subnet_ids)
            if subnet_ids
            else build_filters(default_for_az="true")
        )

        def query_subnets() -> list[Json]:
            subnets = self._api.call_all_pages("ec2:DescribeSubnets", "Subnets", Filters=wanted)
            if missing := sorted({*subnet_ids} - {subnet["SubnetId"] for subnet in subnets}):
                cause = f"{self._api.region} has no {missing[0]}"
                raise user_action_error(cause, "check subnet and region")
            if not subnets:
                make = f"aws ec2 create-default-vpc --region {self._api.region}"
                cause = f"{self._api.region} has no default VPC with a subnet"
                raise user_action_error(
                    cause, f"set `subnet`, or create a default VPC by running `{make}`"
                )
            if len({subnet["VpcId"] for subnet in subnets}) > 1:
                raise user_action_error(
                    "the subnets in `subnet` cannot be used together, because they are in "
                    "different VPCs",
                    "in `subnet`, list only subnets of one VPC",
                )
            return sorted(subnets, key=lambda subnet: subnet["AvailableIpAddressCount"])

        return {
            subnet["AvailabilityZone"]: subnet
            for subnet in self._cached_query(f"subnets {subnet_ids}", query_subnets)
        }

    def _build_offer(
        self, choice: InstanceChoice, zone: str, shape: DesiredNodeShape, limit: float
    ) -> Offer:
        """Describe an instance type in one zone as an offer, with its hourly price if known.

        A spot price includes a margin for increases, as far as the user's maximum price `limit`
        allows.
        """
        name = choice.instance_type
        gpus = _gpus_of_instance_type(choice.about)
        price = None
        offer = f"{name}@{zone}"
        details = {"disk": f"{sum(choice.disks.values())} GB"}
        disks = most = None
        try:
            if choice.image.get("PlatformDetails", "Linux/UNIX") != "Linux/UNIX":
                raise Unknown(
                    f"the image has a licence fee for {choice.image['PlatformDetails']}, which the "
                    "price estimate cannot include"
                )
            if choice.image.get("ProductCodes"):
                raise Unknown(
                    "the image is from the AWS Marketplace, and may have a fee that the price "
                    "list leaves out"
                )
            if zone[:-1] != self._api.region:
                raise Unknown(
                    f"the local zone {zone} has prices of its own, which the region's price list "
                    "does not cover"
                )
            extras, disks = (
                self.disk_and_ip_price(choice, shape),
                self.prices.disk(sum(choice.disks.values())),
            )
            if ec2_options_of(shape).spot:
                now = self.prices.spot(name, zone)
                details["price now"] = dollars(now + extras)
                price = max(now + extras, min(round(now * SPOT_HEADROOM + extras, 6), limit))
                with suppress(Unknown):
                    most = min(round(self.prices.on_demand_price(name) + extras, 6), limit)
            else:
                price = round(self.prices.on_demand_price(name) + extras, 6)
        except Unknown as why:
            details["no price"], self.unpriced[offer] = str(why), copy(why)
        memory = f"{choice.about['MemoryInfo']['SizeInMiB'] / 1024:g} GB"
        machine = f"{name}: {f'{gpus}, ' if gpus.model else ''}{choice.cpus} CPUs, {memory}"
        is_spot = ec2_options_of(shape).spot
        return Offer(
            offer,
            price,
            machine,
            zone,
            is_spot=is_spot,
            is_single=False,
            details=details,
            price_stopped=disks,
            price_limit=most,
        )

    def _zones_offering(self, name: str) -> set[str]:
        """Return the availability zones in which EC2 offers the instance type `name`."""
        action, key = "ec2:DescribeInstanceTypeOfferings", "InstanceTypeOfferings"
        where = {"LocationType": "availability-zone", "Filters": build_filters(instance_type=name)}
        offerings = self._cached_query(
            f"zones {name}", partial(self._api.call_all_pages, action, key, **where)
        )
        return {offering["Location"] for offering in offerings}

    def describe_instance_type(self, name: str) -> Json:
        """Return EC2's description of an instance type."""
        ask = partial(self._api.call_all_pages, "ec2:DescribeInstanceTypes", "InstanceTypes")
        for description in self._cached_query(f"type {name}", lambda: ask(InstanceTypes=[name])):
            return description
        raise ProviderError(
            f"AWS returned no details of the instance type {name} (ec2:DescribeInstanceTypes)"
        )

    def _resolve_image(self, about: Json, shape: DesiredNodeShape) -> Json:
        """Return EC2's description of the machine image (AMI) from which the node will boot.

        That is `shape.image`, or else the default for the instance type that `about` describes.
        """
        is_arm = not shape.image and "arm64" in about["ProcessorInfo"]["SupportedArchitectures"]
        default, intel = (
            (_GPU_IMAGE, "x86_64")
            if _gpus_of_instance_type(about).model
            else (_UBUNTU_IMAGE, "amd64")
        )
        name = shape.image or default.format("arm64" if is_arm else intel)

        def query_images() -> list[Json]:
            try:
                image = name
                if name.startswith("/"):
                    image = self._api.call("ssm:GetParameter", Name=name)["Parameter"]["Value"]
                images = self._api.call_all_pages("ec2:DescribeImages", "Images", ImageIds=[image])
            except AwsRefused as error:
                if not error.code.startswith(("InvalidAMIID", "ParameterNotFound")):
                    raise
                images = []
            if not images:
                cause = f"{self._api.region} has no image {name}"
                raise user_action_error(
                    cause, "set `image` to an AMI that exists in the provider's region"
                )
            if images[0].get("Platform") or images[0]["RootDeviceType"] != "ebs":
                raise user_action_error(
                    f"{name} is not a Linux image on an EBS disk", "choose another image"
                )
            if (state := images[0]["State"]) in _UNUSABLE:
                raise user_action_error(
                    f"the image {name} is {state}, so no instance can start from it",
                    "choose another image",
                )
            if state != "available":
                raise ProviderError(
                    f"the image {name} is {state}, and cannot be used yet", retry_after=30
                )
            return images

        return self._cached_query(f"image {name}", query_images)[0]

    def _cached_query(self, key: str, ask: Callable[[], list[Json]]) -> list[Json]:
        """Return the AWS response cached under `key`, calling `ask` if it is missing or old."""
        until, answer = self._answers.get(key, (0.0, []))
        if monotonic() >= until:
            answer = ask()
            self._answers[key] = monotonic() + (CACHE_S if answer else UNKNOWN_S), answer
        return list(answer)


def _gpus_of_instance_type(about: Json) -> InstanceGpus:
    for gpu in about.get("GpuInfo", {}).get("Gpus", ()):
        return InstanceGpus(
            gpu["Manufacturer"], gpu["Name"], gpu["Count"], gpu["MemoryInfo"]["SizeInMiB"]
        )
    return InstanceGpus()


def _required_cpus_and_memory(options: Ec2Options) -> tuple[float, float]:
    """Return the CPU cores and the bytes of memory that the options require."""
    cores = resources.parse_minimum_or_zero(resources.parse_cpus, options.cpus)
    return cores, resources.parse_minimum_or_zero(resources.parse_memory, options.memory)


def _has_excess_gpu_memory(about: Json, shape: DesiredNodeShape) -> bool:
    """Return whether the instance type that `about` describes has more GPU memory than the user
    specified, as with "24GB" in the `gpu` option.

    Such types are tried last, because earlier releases never chose them.
    """
    wanted = parse_gpu_alternatives(ec2_options_of(shape).gpu or shape.gpu_name or "")
    size = parse_gpu_model(wanted[0][0] or "").memory_gb if len(wanted) == 1 else 0
    return 0 < size * 1024 * 1.05 < _gpus_of_instance_type(about).memory_mb


def _why_instance_type_unfit(about: Json, shape: DesiredNodeShape) -> str | None:
    """Return why an EC2 instance type does not meet the requirements in `shape`, or None if it
    does.  `about` is EC2's description of the type.
    """
    name = about["InstanceType"]
    gpus = _gpus_of_instance_type(about)
    options = ec2_options_of(shape)
    requirement = options.gpu or shape.gpu_name
    if requirement:
        fits = (
            gpus.count >= count
            and (not model or matches_gpu_model(model, gpus.model, gpus.memory_mb))
            for model, count in parse_gpu_alternatives(requirement) or [(requirement, 1)]
        )
        if not any(fits):
            return f'gpu = "{requirement}" excludes {name}, which has {gpus}'
    least_cpus, least_bytes = _required_cpus_and_memory(options)
    if (cpus := about["VCpuInfo"]["DefaultVCpus"]) < least_cpus:
        return f"cpus = {options.cpus} excludes {name}, which has {cpus}"
    if (memory := about["MemoryInfo"]["SizeInMiB"]) * 1024**2 < least_bytes:
        return f'memory = "{options.memory}" excludes {name}, which has {memory / 1024:g} GB'
    if gpus.memory_mb < (shape.min_gpu_ram_mb or 0):
        return f"min_gpu_ram_mb excludes {name}, which has {gpus.memory_mb} MB"
    if ("spot" if options.spot else "on-demand") not in about["SupportedUsageClasses"]:
        return f"spot = {str(options.spot).lower()} excludes {name}, which is not sold that way"
    has_driver = gpus.maker == "NVIDIA" and gpus.count and gpus.model not in _UNSUPPORTED_GPUS
    if gpus.model and not (has_driver or shape.image):
        return f"image must be set for {name}, because the default has no driver for {gpus}"
    return None


def _guess_login_user(image: Json, shape: DesiredNodeShape) -> str:
    """Guess the image's login user.  A wrong guess is harmless: cloud-init then creates
    that user."""
    text = f"{image.get('Name')} {image.get('Description')}".lower() if shape.image else "ubuntu"
    return next((user for word, user in _USERS.items() if word in text), "ec2-user")


def _disk_sizes_gb(image: Json, shape: DesiredNodeShape) -> dict[str, int]:
    """Return the size in GB of each EBS disk of an instance with this image, by device name.

    The root disk grows to `shape.disk_gb`, or to a default size if that is unset.
    """
    mappings = image["BlockDeviceMappings"]
    disks = {
        mapping["DeviceName"]: mapping["Ebs"]["VolumeSize"]
        for mapping in mappings
        if "Ebs" in mapping
    }
    root = image["RootDeviceName"]
    least = disks.get(root, 0)
    return disks | {root: max(least, shape.disk_gb or max(DISK_GB, least + FREE_GB))}
