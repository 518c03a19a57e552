"""Implements `Machines` for EC2, with offers and prices.

An instance counts as gone at `shutting-down`, where billing ends, and as running in any unknown
state.
"""

import math
import secrets
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from time import monotonic

from msgspec import Struct

from cluster_reconciler.executors.capabilities import RentalAccount
from cluster_reconciler.executors.machines import (
    Machine,
    OfferGone,
    Order,
    Pace,
    SshAddress,
    Traits,
)
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.ec2 import launch, security_group
from cluster_reconciler.executors.providers.ec2.api import (
    DENIED,
    AwsApi,
    AwsRefused,
    Json,
    build_filters,
    user_action_error,
)
from cluster_reconciler.executors.providers.ec2.catalog import (
    InstanceCatalog,
    Unknown,
    ec2_options_of,
)
from cluster_reconciler.executors.providers.ec2.diagnosis import diagnose, quota_advice
from cluster_reconciler.executors.providers.ec2.keys import (
    Ec2KeyStore,
    InstanceRecord,
    parse_host_key,
)
from cluster_reconciler.executors.providers.extras import require_openssh
from cluster_reconciler.executors.renting import Finding, Offer
from cluster_reconciler.messages import DesiredNodeShape, Disposition, RunNodeGroupSpec
from cluster_reconciler.messages.money import parse_price_or_zero

HOST_KEY_TIMEOUT = timedelta(minutes=20)
"""How long to wait for a new instance's SSH host key to appear in its console output.  Older
(non-Nitro) instance types publish that output only after a delay.
"""
UNCONFIRMED_S = 300.0
"""The seconds for which a launch request that got no answer is retried with the same idempotency
token.  By then, any instance that it created appears in EC2's instance list.
"""
NO_QUOTA_S, QUOTA_KNOWN_S = 20.0, 150.0
"""How long to remember that EC2 refused an instance type for lack of quota.

The type is not requested again for `NO_QUOTA_S` seconds.  If all suitable types were refused within
`QUOTA_KNOWN_S` seconds, the user gets an error about the quota.
"""
RELEASE_S = 600.0
"""The seconds for which a terminated instance may still count against the quota."""
FORGOTTEN_S = 300.0
"""The seconds for which EC2 must answer a lookup by id with nothing before that is believed."""

_FILTER_MAX = 200
"""The most instance ids to look up in one EC2 request, because EC2 limits a filter's size."""
_ENDED = {"shutting-down", "terminated"}
"""The instance states that are final and not billed.  With GPUs, "shutting-down" lasts for minutes.
"""
_OFF = {"stopping", "stopped"}
"""The states of a stopped instance.  Any state outside these and `_ENDED` counts as running."""
_NO_CAPACITY = "Server.InsufficientInstanceCapacity"
_CAUSES = {
    "Server.SpotInstanceTermination": "it was preempted by EC2",
    "Server.SpotInstanceShutdown": "it was preempted by EC2",
    "Client.InstanceInitiatedShutdown": "it has shut itself down",
    "Client.UserInitiatedShutdown": "somebody has stopped or terminated it through AWS",
}


class _QuotaRefusal(Struct, frozen=True):
    """Records when and why EC2 last refused an instance type because of the account's quota or
    plan.
    """

    at: float
    cause: str
    is_free_plan: bool


class _InstanceRequest(Struct, frozen=True):
    """The arguments of one RunInstances call, kept for resending if its outcome is unknown."""

    arguments: Json
    offer: Offer
    made_at: float


class Ec2Machines:
    """Rents, lists and destroys instances in one region.  See docs/reference/machines/ec2.md."""

    kind = "ec2"
    settle_time = timedelta(seconds=60)
    traits = Traits(
        Pace(create=0.5, list=1.0, address=0.1, destroy=0.2, offers=1.0),
        sells=True,
        self_destruct="poweroff || poweroff -f",
        # The same command serves both purposes.  A setting chosen at launch tells EC2 whether
        # `poweroff` stops or terminates the instance.
        self_stop="poweroff || poweroff -f",
        destroys_at_any_time=True,
    )

    def __init__(self, region: str, *, profile: str | None = None) -> None:
        """Set up access to a region, with boto3's usual credentials.  Raises ProviderError."""
        require_openssh("ssh")
        self._api = AwsApi(region, profile)
        self.rental_account = RentalAccount("ec2", {"region": region, "profile": profile or ""})
        self._keys = Ec2KeyStore()
        self._catalog = InstanceCatalog(self._api)
        self._groups = security_group.SecurityGroups(self._api)
        self._seen: dict[str, Json] = {}
        """The latest description of each instance that we have seen and not yet destroyed."""
        self._rented: dict[str, float] = {}
        self._destroyed: dict[str, float] = {}
        self._empty_since: dict[str, float] = {}
        """The time since which every lookup of an instance by its id has had an empty answer."""
        self._listed: set[str] = set()
        """The ids of the instances in the latest listing."""
        self._unconfirmed: dict[str, _InstanceRequest] = {}
        self._no_quota: dict[tuple[str, bool], _QuotaRefusal] = {}

    # -- renting ----------------------------------------------------------------------------------

    def offers(self, shape: DesiredNodeShape) -> Sequence[Offer]:
        """List the instance types and zones that meet the requirements in `shape`, best first.

        Types are sorted by price, unless the user has listed them in `instance_type`.  Zones with
        more of our machines come first, because traffic between zones is slower and costs money.
        """
        offers = self._catalog.offers(shape)
        if not ec2_options_of(shape).instance_type:
            offers.sort(key=lambda offer: offer.price or math.inf)
        types = [*map(_instance_type, offers)]
        ours = Counter(
            _availability_zone(instance)
            for instance in [*self._seen.values()]
            if _is_alive(instance)
        )
        return sorted(
            offers,
            key=lambda offer: (
                types.index(_instance_type(offer)),
                -ours[offer.place],
                offer.price or 0,
                offer.place,
            ),
        )

    def create(self, name: str, tags: Mapping[str, str], shape: DesiredNodeShape) -> str:
        """Launch an instance that meets the requirements in `shape`, and return its id.

        This is a shortcut for `rent` with the best offer and no self-destruct timer.
        """
        return self.rent(Order(name, tags, shape, self.offers(shape)[0]))

    def rent(self, order: Order) -> str:
        """Launch an EC2 instance for the rental request `order`, and return the instance's id.

        Each new request gets its own idempotency token, because EC2 accepts a token again only with
        the same arguments and zone.  A request with an unknown outcome is resent unchanged, so that
        it cannot create a second instance.
        """
        earlier = self._unconfirmed.get(order.name)
        is_recent = earlier is not None and monotonic() < earlier.made_at + UNCONFIRMED_S
        if earlier and is_recent and (earlier.offer.price or 0) <= (order.offer.price or 0):
            try:
                return self._send_launch_request(order, earlier)
            except OfferGone:
                if earlier.offer.id == order.offer.id:
                    raise
        # A quota covers all zones, so skip the request if this type recently exceeded its quota in
        # any zone.
        if lack := self._recent_quota_refusal(order.shape, order.offer, NO_QUOTA_S):
            raise self._quota_error(order.shape, _instance_type(order.offer), lack)
        try:
            arguments = self._launch_arguments(order) | {"ClientToken": secrets.token_hex(24)}
        except ProviderError as error:
            if error.error.disposition is not Disposition.AMBIGUOUS:
                raise
            # An AMBIGUOUS error would mean that an instance might exist.  No launch request has
            # been sent yet, so raise an ordinary error instead.
            raise ProviderError(str(error)) from None
        return self._send_launch_request(
            order, _InstanceRequest(arguments, order.offer, monotonic())
        )

    def _launch_arguments(self, order: Order) -> Json:
        """Return the arguments of EC2's RunInstances call for the rental request `order`.

        This creates the security group and the SSH login key if they are needed and missing.
        """
        shape, zone = order.shape, order.offer.place
        choices = {
            choice.instance_type: choice for choice in self._catalog.fitting_instance_types(shape)
        }
        choice = choices.get(_instance_type(order.offer))
        if choice is None or zone not in choice.subnets:
            raise OfferGone(f"EC2 no longer offers {order.offer.id}")
        try:
            extras = (
                0.0 if order.offer.price is None else self._catalog.disk_and_ip_price(choice, shape)
            )
        except Unknown as why:
            raise OfferGone(str(why)) from None
        user_groups = [*ec2_options_of(shape).security_groups]
        groups = user_groups or [self._groups.ensure_group(choice.subnets[zone]["VpcId"])]
        key = self._keys.public_login_key()
        return launch.build_launch_request(
            order, choice, groups=groups, login_key=key, extras=extras
        )

    def _send_launch_request(self, order: Order, request: _InstanceRequest) -> str:
        """Call EC2's RunInstances, and return the new instance's id.

        If the call's outcome is unknown, keep the request so that `rent` can resend it.
        """
        try:
            answer = self._api.call("ec2:RunInstances", **request.arguments)
        except ProviderError as error:
            meant = (
                self._translate_launch_refusal(error, order, request)
                if isinstance(error, AwsRefused)
                else error
            )
            if meant.error.disposition is Disposition.AMBIGUOUS:
                self._unconfirmed[order.name] = request
            elif isinstance(meant, OfferGone):
                self._unconfirmed.pop(order.name, None)
            raise meant from None
        self._unconfirmed.pop(order.name, None)
        instance = answer["Instances"][0]
        name: str = instance["InstanceId"]
        self._rented[name] = monotonic()
        self._seen.setdefault(name, instance)
        self._keys.save_instance_record(name, InstanceRecord(answer.get("OwnerId", "")))
        return name

    def _translate_launch_refusal(
        self, error: AwsRefused, order: Order, request: _InstanceRequest
    ) -> ProviderError:
        """Convert EC2's refusal of a launch into a ProviderError, and remember a lack of quota."""
        if (
            error.code == "InvalidGroup.NotFound"
            and not ec2_options_of(order.shape).security_groups
        ):
            self._groups.forget()
            return security_group.group_not_visible_error()
        name = _instance_type(request.offer)
        if error.code in launch.NO_QUOTA:
            cause = f"the account has no quota left for {name} in {self._api.region} ({error.code})"
        elif error.code == "InvalidParameterCombination" and "free tier" in error.said.lower():
            cause = f"the account is on the Free plan of AWS, which does not allow {name}"
        else:
            return launch.translate_launch_error(error, request.offer.id)
        lack = _QuotaRefusal(monotonic(), cause, is_free_plan=error.code not in launch.NO_QUOTA)
        self._no_quota[name, ec2_options_of(order.shape).spot] = lack
        return self._quota_error(order.shape, name, lack)

    def _recent_quota_refusal(
        self, shape: DesiredNodeShape, offer: Offer, within: float
    ) -> _QuotaRefusal | None:
        """Return EC2's last refusal of the offer's instance type for lack of quota, if recent.

        Return None if there was no such refusal in the last `within` seconds.
        """
        lack = self._no_quota.get((_instance_type(offer), ec2_options_of(shape).spot))
        return lack if lack is not None and monotonic() < lack.at + within else None

    def _quota_error(
        self, shape: DesiredNodeShape, name: str, lack: _QuotaRefusal
    ) -> ProviderError:
        """Return the error to raise when the account's quota or plan rules out an instance type.

        It is OfferGone if another type may still work.  Otherwise it has advice for the user.
        """
        cause = lack.cause
        with suppress(ProviderError):
            offers = self._catalog.offers(shape)
            if not all(self._recent_quota_refusal(shape, offer, QUOTA_KNOWN_S) for offer in offers):
                return OfferGone(cause)
        if lack.is_free_plan:
            advice = "upgrade to the paid plan in the Billing console, or list a Free Tier type"
            return user_action_error(cause, f"{advice}, such as t3.micro")
        advice = quota_advice(name, self._api.region, is_spot=ec2_options_of(shape).spot)
        is_ending = any(not _is_alive(instance) for instance in [*self._seen.values()])
        if is_ending or any(monotonic() < at + RELEASE_S for at in [*self._destroyed.values()]):
            cause += ", perhaps until an old machine has ended"
            return ProviderError(
                f"{cause}; if this error persists, {advice}", retry_after=NO_QUOTA_S
            )
        return user_action_error(cause, advice)

    # -- listing ----------------------------------------------------------------------------------

    def list(self, tags: Mapping[str, str]) -> Sequence[Machine]:
        """List the EC2 instances that have these tags.

        A terminated instance is included only if this provider knew it before and `destroy` has not
        been called for it.  That lets the caller see why it ended.  EC2 itself drops such an
        instance after an hour.
        """
        wanted = [{"Name": f"tag:{key}", "Values": [value]} for key, value in tags.items()]
        listed = []
        instances = {
            instance["InstanceId"]: instance for instance in self._describe_instances(wanted)
        }
        for name, instance in (instances | self._find_missed_instances(tags, instances)).items():
            self._empty_since.pop(name, None)
            is_known = name in self._seen or self._keys.load_instance_record(name) is not None
            if name not in self._destroyed and (
                is_known or _instance_state(instance) not in _ENDED
            ):
                self._seen[name] = instance
                listed.append(self._to_machine(instance))
        self._listed = {entry.id for entry in listed}
        return listed

    def _find_missed_instances(
        self, tags: Mapping[str, str], instances: Mapping[str, Json]
    ) -> dict[str, Json]:
        """Find the instances that a search for `tags` has missed.  `instances` is the result of
        that search.

        A search can miss an instance because EC2 lags, or because someone edited a tag.  So each
        missing instance that we have seen with these tags is looked up by id.  It is returned with
        the tags that it had before.
        """
        shown = {
            name
            for name, instance in instances.items()
            if tags.items() <= _instance_tags(instance).items()
        }
        missed = {
            name: instance["Tags"]
            for name, instance in self._seen.copy().items()
            if name not in shown
            and _instance_tags(instance)
            and tags.items() <= _instance_tags(instance).items()
        }
        again: dict[str, Json] = {}
        for at in range(0, len(missed), _FILTER_MAX):
            batch = self._describe_instances(
                build_filters(instance_id=[*missed][at : at + _FILTER_MAX])
            )
            again |= {
                instance["InstanceId"]: instance | {"Tags": missed[instance["InstanceId"]]}
                for instance in batch
            }
        self._require_same_account(missed.keys() - again.keys())
        return again

    def _require_same_account(self, unlisted: Iterable[str]) -> None:
        """Raise ProviderError if one of these missing instances belongs to another AWS account.

        Renewed credentials may be for a different account, in which all instances would seem gone.
        """
        owners = {
            note.account: name
            for name in unlisted
            if (note := self._keys.load_instance_record(name)) and note.account
        }
        account = self._api.call("sts:GetCallerIdentity")["Account"] if owners else ""
        for owner in owners.keys() - {account}:
            cause = f"{owners[owner]} belongs to the AWS account {owner}"
            raise user_action_error(
                cause,
                "use the credentials of the AWS account that owns the machine, not those of "
                f"{account}",
            )

    def _describe_instances(self, wanted: Sequence[Json]) -> Sequence[Json]:
        reservations = self._api.call_all_pages(
            "ec2:DescribeInstances", "Reservations", Filters=wanted, MaxResults=1000
        )
        return [
            instance | {"OwnerId": reservation["OwnerId"]}
            for reservation in reservations
            for instance in reservation["Instances"]
        ]

    def _to_machine(self, instance: Json) -> Machine:
        """Convert EC2's description of an instance to a `Machine`, with its status and prices."""
        name = instance["InstanceId"]
        tags = _instance_tags(instance)
        state = _instance_state(instance)
        cause = waiting = gone_offer = ""
        is_queued = False
        if not _is_alive(instance):
            cause = _why_not_alive(instance)
            if state in _ENDED and instance.get("StateReason", {}).get("Code") == _NO_CAPACITY:
                gone_offer = f"{instance['InstanceType']}@{_availability_zone(instance)}"
        elif state == "pending":
            waiting = "EC2 starts the instance"
        elif state != "running":
            waiting = f'EC2 reports the unknown state "{state}"'
        elif not self._keys.login_file.exists():
            waiting = (
                f"the login key {self._keys.login_file} is lost; put it back, or give the machine "
                "up with `down --abandon-outputs`"
            )
        elif not (self._keys.load_instance_record(name) or InstanceRecord()).host_key:
            waiting = "it boots, and its console does not show its host key yet"
            is_young = datetime.now(UTC) < instance["LaunchTime"] + HOST_KEY_TIMEOUT
            is_queued = is_young and not self._has_live_console(instance)
            if not is_young:
                waiting = "its host key is neither in the state directory nor on its console"
        price, price_now = self._hourly_prices(instance)
        return Machine(
            name,
            tags.get("Name", ""),
            tags,
            _is_alive(instance),
            waiting,
            is_queued,
            cause,
            price=price,
            price_now=price_now,
            price_stopped=parse_price_or_zero(tags.get(launch.DISKS)) or None,
            price_limit=price and parse_price_or_zero(tags.get(launch.PRICE)),
            rented_at=_first_launch_time(instance),
            can_resume=state in _OFF and not instance.get("InstanceLifecycle"),
            gone_offer=gone_offer,
        )

    def _hourly_prices(self, instance: Json) -> tuple[float | None, float | None]:
        """Return the EC2 instance's hourly prices as `(full_price, reduced_price)`.

        The full price applies while the instance runs.  Otherwise the reduced price applies, for
        extras such as disks.  The reduced price is None for a running instance, and both are None
        if unknown.
        """
        try:
            price, extras = (
                float(_instance_tags(instance)[key]) for key in (launch.PRICE, launch.EXTRAS)
            )
        except KeyError, ValueError:
            return None, None
        # Validate the prices, because anybody in the account can edit a tag.
        if not 0 <= extras <= price < math.inf:
            return None, None
        if (state := _instance_state(instance)) in {"pending", *_OFF, *_ENDED}:
            disks = (
                parse_price_or_zero(_instance_tags(instance).get(launch.DISKS))
                if state == "stopped"
                else 0.0
            )
            return price, 0.0 if state in _ENDED else disks or extras
        if instance.get("InstanceLifecycle") == "spot":
            with suppress(Unknown, ProviderError):
                now = self._catalog.prices.spot(
                    instance["InstanceType"], _availability_zone(instance)
                )
                return min(price, now + extras), None
        return price, None

    def address(self, machine: str) -> SshAddress | None:
        """Return the instance's SSH address, or None until it runs and its host key is known."""
        instance = self._seen.get(machine)
        if instance is None or _instance_state(instance) == "pending":
            instance = next(
                iter(self._describe_instances(build_filters(instance_id=machine))), None
            )
        if instance is None or machine in self._destroyed:
            return None
        if _instance_state(instance) == "pending" or not _is_alive(instance):
            return None
        self._seen[machine] = instance
        if not (host_key := self._host_key(instance)):
            return None
        private = instance["PrivateIpAddress"]
        host = instance.get("PublicIpAddress") or private
        user = _instance_tags(instance).get(launch.USER)
        return SshAddress(host, 22, user, str(self._keys.login_file), host_key, peer_host=private)

    def _host_key(self, instance: Json) -> str:
        """Return the instance's SSH host key, from the local record or else from its console
        output.
        """
        name = instance["InstanceId"]
        note = self._keys.load_instance_record(name)
        if note and note.host_key:
            return note.host_key
        try:
            latest = {"Latest": True} if self._has_live_console(instance) else {}
            console = self._api.call("ec2:GetConsoleOutput", InstanceId=name, **latest)
        except AwsRefused as error:
            if error.code != "InvalidInstanceID.NotFound":
                raise
            return ""
        if key := parse_host_key(console.get("Output") or ""):
            self._keys.save_instance_record(
                name,
                InstanceRecord(instance.get("OwnerId") or (note or InstanceRecord()).account, key),
            )
        return key

    def _has_live_console(self, instance: Json) -> bool:
        """Return whether the instance shows its console output without delay, as Nitro types do.

        This looks at the instance type, because an instance's own `Hypervisor` is always "xen".
        """
        with suppress(ProviderError):
            return (
                self._catalog.describe_instance_type(instance["InstanceType"]).get("Hypervisor")
                != "xen"
            )
        return False

    # -- destroying, stopping and diagnosing ------------------------------------------------------

    def destroy(self, machine: str) -> bool:
        """Terminate the instance, and return whether it is gone or is shutting down."""
        try:
            answer = self._api.call("ec2:TerminateInstances", InstanceIds=[machine])
            if answer["TerminatingInstances"][0]["CurrentState"]["Name"] not in _ENDED:
                return False
        except AwsRefused as error:
            if error.code == "OperationNotPermitted":
                raise user_action_error(
                    str(error),
                    "turn the instance's termination protection off, so that it can be destroyed",
                ) from None
            # Both "not found" and "access denied" can mean that the instance is already gone.  EC2
            # denies access to a missing instance if the IAM policy requires our tags.
            if not (error.code.startswith("InvalidInstanceID") or error.code in DENIED):
                raise
            if not self._is_absence_final(machine):
                if error.code in DENIED:
                    raise
                return False
        now = monotonic()
        recent = {name: at for name, at in self._destroyed.copy().items() if now < at + RELEASE_S}
        self._destroyed = recent | {machine: now}
        self._seen.pop(machine, None)
        self._rented.pop(machine, None)
        self._empty_since.pop(machine, None)
        self._keys.forget(machine)
        return True

    def is_gone(self, machine: str) -> bool:
        """Return whether EC2, asked for this id, says that the instance has ended or is unknown.

        About an hour after an instance has ended, EC2 gives an empty answer instead of an error.  A
        fault of the service looks the same, so that answer counts only if EC2 lists only other
        instances, or after `FORGOTTEN_S`.
        """
        try:
            answer = self._api.call("ec2:DescribeInstances", InstanceIds=[machine])
        except AwsRefused as error:
            if error.code != "InvalidInstanceID.NotFound":
                raise
            return self._is_absence_final(machine)
        found = [one for reservation in answer["Reservations"] for one in reservation["Instances"]]
        if found:
            self._empty_since.pop(machine, None)
            return _instance_state(found[0]) in _ENDED
        since = self._empty_since.setdefault(machine, monotonic())
        lists_others = bool(self._listed) and machine not in self._listed
        counts = lists_others or monotonic() >= since + FORGOTTEN_S
        return counts and self._is_absence_final(machine)

    def _is_absence_final(self, machine: str) -> bool:
        """Return whether an instance that EC2 does not find is really gone.

        EC2 gives the same answer for a very new instance, and for an instance of another account.
        """
        for instance in self._describe_instances(build_filters(instance_id=machine)):
            return _instance_state(instance) in _ENDED
        self._require_same_account([machine])
        rented = self._rented.get(machine)
        return rented is None or monotonic() > rented + self.settle_time.total_seconds()

    def resume(self, machine: str) -> None:
        """Start a stopped instance."""
        self._start_or_stop_instance("ec2:StartInstances", machine)

    def stop(self, machine: str) -> None:
        """Stop the instance and keep its disks."""
        self._start_or_stop_instance("ec2:StopInstances", machine)

    def _start_or_stop_instance(self, action: str, machine: str) -> None:
        """Ask EC2 to start or stop the instance, with an `action` such as "ec2:StopInstances"."""
        try:
            self._api.call(action, InstanceIds=[machine])
        except AwsRefused as error:
            # EC2 returns "IncorrectInstanceState" while the instance is still starting or stopping.
            # That state is temporary, so do not treat it as a failure.
            if error.code != "IncorrectInstanceState":
                raise

    def account_keys(self) -> Sequence[str]:
        """Return the AWS secret key and session token, so that they can be redacted from uploaded
        files.
        """
        return self._api.secrets()

    def diagnose(self, groups: Sequence[RunNodeGroupSpec]) -> Sequence[Finding]:
        """Run the `doctor` checks of the AWS account for these groups."""
        return diagnose(self._api, self._catalog, groups)

    def close(self) -> None:
        """Close the connections to AWS.  The instances keep running."""
        self._api.close()


def _instance_type(offer: Offer) -> str:
    """Return the EC2 instance type in the offer's id, which has the form "TYPE@ZONE"."""
    return offer.id.partition("@")[0]


def _instance_tags(instance: Json) -> dict[str, str]:
    return {tag["Key"]: tag["Value"] for tag in instance.get("Tags", ())}


def _first_launch_time(instance: Json) -> datetime:
    """Return when the instance was first launched, judging by when its disks were attached.

    `LaunchTime` alone is the time of its latest start.
    """
    disks = (mapping.get("Ebs", {}) for mapping in instance.get("BlockDeviceMappings", ()))
    times: list[datetime] = [disk["AttachTime"] for disk in disks if "AttachTime" in disk]
    return min([*times, instance["LaunchTime"]])


def _instance_state(instance: Json) -> str:
    return str(instance.get("State", {}).get("Name", ""))


def _is_alive(instance: Json) -> bool:
    """Return whether the instance is not stopping, stopped, shutting down or terminated."""
    return _instance_state(instance) not in _OFF | _ENDED


def _why_not_alive(instance: Json) -> str:
    """Return why the instance has stopped or ended, with advice if the user can do something."""
    reason = instance.get("StateReason", {})
    code = reason.get("Code", "")
    said = reason.get("Message") or code or f"it is {_instance_state(instance)}"
    if code == _NO_CAPACITY:
        place = f"{instance['InstanceType']} in {_availability_zone(instance)}"
        return f"EC2 had no capacity for {place}"
    if "kms" in code.lower():
        return f"{said}; {launch.KMS_ADVICE}"
    # EC2 also gives this vague code when it may not use a disk's key.
    if code == "Client.InternalError":
        return f"{said}; if the disks are encrypted, {launch.KMS_ADVICE}"
    return _CAUSES.get(code, said)


def _availability_zone(instance: Json) -> str:
    """Return the availability zone of the EC2 instance, such as "us-east-1a"."""
    return str(instance["Placement"]["AvailabilityZone"])
