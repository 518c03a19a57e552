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
    Api,
    AwsRefused,
    Json,
    filters,
    needs_user,
)
from cluster_reconciler.executors.providers.ec2.catalog import Catalog, Unknown, options_of
from cluster_reconciler.executors.providers.ec2.diagnosis import diagnose, raise_quota
from cluster_reconciler.executors.providers.ec2.keys import InstanceNote, Keys, host_key_in
from cluster_reconciler.executors.renting import Finding, Offer
from cluster_reconciler.messages import DesiredNodeShape, Disposition, RunNodeGroupSpec
from cluster_reconciler.messages.money import as_price

LATE_CONSOLE = timedelta(minutes=20)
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

_FILTER_MAX = 200
"""The most instance ids to look up in one EC2 request, because EC2 limits a filter's size."""
_ENDED = {"shutting-down", "terminated"}
"""The instance states that are final and not billed.  With GPUs, "shutting-down" lasts for minutes.
"""
_OFF = {"stopping", "stopped"}
"""The states of a stopped instance.  Any state outside these and `_ENDED` counts as running."""
_CAUSES = {
    "Server.SpotInstanceTermination": "it was preempted by EC2",
    "Server.SpotInstanceShutdown": "it was preempted by EC2",
    "Client.InstanceInitiatedShutdown": "it has shut itself down",
    "Client.UserInitiatedShutdown": "somebody has stopped or terminated it through AWS",
}


class _NoQuota(Struct, frozen=True):
    """Records when and why EC2 last refused an instance type because of the account's quota or
    plan.
    """

    at: float
    cause: str
    is_free_plan: bool


class _InstanceRequest(Struct, frozen=True):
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
        self_stop="poweroff || poweroff -f",  # The instance's shutdown behaviour decides.
    )

    def __init__(self, region: str, *, profile: str | None = None) -> None:
        """Set up access to a region, with boto3's usual credentials.  Raises ProviderError."""
        self._api = Api(region, profile)
        self._keys = Keys()
        self._catalog = Catalog(self._api)
        self._groups = security_group.SecurityGroups(self._api)
        self._seen: dict[str, Json] = {}
        """The latest description of each instance that we have seen and not yet destroyed."""
        self._rented: dict[str, float] = {}
        self._destroyed: dict[str, float] = {}
        self._unconfirmed: dict[str, _InstanceRequest] = {}
        self._no_quota: dict[tuple[str, bool], _NoQuota] = {}

    # -- renting ----------------------------------------------------------------------------------

    def offers(self, shape: DesiredNodeShape) -> Sequence[Offer]:
        """List the instance types and zones that meet the requirements in `shape`, best first.

        Types are sorted by price, unless the user has listed them in `instance_type`.  Zones with
        more of our machines come first, because traffic between zones is slower and costs money.
        """
        offers = self._catalog.offers(shape)
        if not options_of(shape).instance_type:
            offers.sort(key=lambda offer: offer.price or math.inf)
        types = [*map(_type, offers)]
        ours = Counter(
            _zone(instance) for instance in [*self._seen.values()] if _is_alive(instance)
        )
        return sorted(
            offers,
            key=lambda offer: (
                types.index(_type(offer)),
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
        """Launch an instance as the order describes, and return its id.

        Each new request gets its own idempotency token, because EC2 accepts a token again only with
        the same arguments and zone.  A request with an unknown outcome is resent unchanged, so that
        it cannot create a second instance.
        """
        earlier = self._unconfirmed.get(order.name)
        is_recent = earlier is not None and monotonic() < earlier.made_at + UNCONFIRMED_S
        if earlier and is_recent and (earlier.offer.price or 0) <= (order.offer.price or 0):
            try:
                return self._send(order, earlier)
            except OfferGone:
                if earlier.offer.id == order.offer.id:
                    raise
        # A quota holds for all zones, so the others need no try.
        if lack := self._quota_fault(order.shape, order.offer, NO_QUOTA_S):
            raise self._without_quota(order.shape, _type(order.offer), lack)
        try:
            arguments = self._arguments(order) | {"ClientToken": secrets.token_hex(24)}
        except ProviderError as error:
            if error.error.disposition is not Disposition.AMBIGUOUS:
                raise
            raise ProviderError(str(error)) from None  # No machine was asked for.
        return self._send(order, _InstanceRequest(arguments, order.offer, monotonic()))

    def _arguments(self, order: Order) -> Json:
        shape, zone = order.shape, order.offer.place
        choices = {choice.instance_type: choice for choice in self._catalog.choices(shape)}
        choice = choices.get(_type(order.offer))
        if choice is None or zone not in choice.subnets:
            raise OfferGone(f"EC2 no longer offers {order.offer.id}")
        try:
            extras = 0.0 if order.offer.price is None else self._catalog.extras(choice, shape)
        except Unknown as why:
            raise OfferGone(str(why)) from None
        user_groups = [*options_of(shape).security_groups]
        groups = user_groups or [self._groups.of(choice.subnets[zone]["VpcId"])]
        key = self._keys.public_login_key()
        return launch.request_for(order, choice, groups=groups, login_key=key, extras=extras)

    def _send(self, order: Order, request: _InstanceRequest) -> str:
        try:
            answer = self._api.call("ec2:RunInstances", **request.arguments)
        except ProviderError as error:
            meant = self._meaning(error, order, request) if isinstance(error, AwsRefused) else error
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
        self._keys.keep(name, InstanceNote(answer.get("OwnerId", "")))
        return name

    def _meaning(self, error: AwsRefused, order: Order, request: _InstanceRequest) -> ProviderError:
        if error.code == "InvalidGroup.NotFound" and not options_of(order.shape).security_groups:
            self._groups.forget()
            return security_group.not_shown_yet()
        name = _type(request.offer)
        if error.code in launch.NO_QUOTA:
            cause = f"the account has no quota left for {name} in {self._api.region} ({error.code})"
        elif error.code == "InvalidParameterCombination" and "free tier" in error.said.lower():
            cause = f"the account is on the Free plan of AWS, which does not allow {name}"
        else:
            return launch.meaning_of(error, request.offer.id)
        lack = _NoQuota(monotonic(), cause, is_free_plan=error.code not in launch.NO_QUOTA)
        self._no_quota[name, options_of(order.shape).spot] = lack
        return self._without_quota(order.shape, name, lack)

    def _quota_fault(self, shape: DesiredNodeShape, offer: Offer, within: float) -> _NoQuota | None:
        lack = self._no_quota.get((_type(offer), options_of(shape).spot))
        return lack if lack is not None and monotonic() < lack.at + within else None

    def _without_quota(self, shape: DesiredNodeShape, name: str, lack: _NoQuota) -> ProviderError:
        cause = lack.cause
        with suppress(ProviderError):
            offers = self._catalog.offers(shape)
            if not all(self._quota_fault(shape, offer, QUOTA_KNOWN_S) for offer in offers):
                return OfferGone(cause)
        if lack.is_free_plan:
            advice = "upgrade to the paid plan in the Billing console, or list a Free Tier type"
            return needs_user(cause, f"{advice}, such as t3.micro")
        advice = raise_quota(name, self._api.region, is_spot=options_of(shape).spot)
        is_ending = any(not _is_alive(instance) for instance in [*self._seen.values()])
        if is_ending or any(monotonic() < at + RELEASE_S for at in [*self._destroyed.values()]):
            cause += ", perhaps until an old machine has ended"
            return ProviderError(f"{cause}; if it stays so, {advice}", retry_after=NO_QUOTA_S)
        return needs_user(cause, advice)

    # -- looking ----------------------------------------------------------------------------------

    def list(self, tags: Mapping[str, str]) -> Sequence[Machine]:
        """List the EC2 instances that have these tags.

        A terminated instance is included only if this provider knew it before and `destroy` has not
        been called for it.  That lets the caller see why it ended.  EC2 itself drops such an
        instance after an hour.
        """
        wanted = [{"Name": f"tag:{key}", "Values": [value]} for key, value in tags.items()]
        listed = []
        instances = {instance["InstanceId"]: instance for instance in self._described(wanted)}
        for name, instance in (instances | self._overlooked(tags, instances)).items():
            is_known = name in self._seen or self._keys.note(name) is not None
            if name not in self._destroyed and (is_known or _state(instance) not in _ENDED):
                self._seen[name] = instance
                listed.append(self._machine(instance))
        return listed

    def _overlooked(
        self, tags: Mapping[str, str], instances: Mapping[str, Json]
    ) -> dict[str, Json]:
        """Find the instances that a search for `tags` has missed.  `instances` is the result of
        that search.

        A search can miss an instance because EC2 lags, or because someone edited a tag.  So each
        missing instance that we have seen with these tags is looked up by id.  It is returned with
        the tags that it had before.
        """
        shown = {
            name for name, instance in instances.items() if tags.items() <= _tags(instance).items()
        }
        missed = {
            name: instance["Tags"]
            for name, instance in self._seen.copy().items()
            if name not in shown and _tags(instance) and tags.items() <= _tags(instance).items()
        }
        again: dict[str, Json] = {}
        for at in range(0, len(missed), _FILTER_MAX):
            batch = self._described(filters(instance_id=[*missed][at : at + _FILTER_MAX]))
            again |= {
                instance["InstanceId"]: instance | {"Tags": missed[instance["InstanceId"]]}
                for instance in batch
            }
        self._check_account(missed.keys() - again.keys())
        return again

    def _check_account(self, unlisted: Iterable[str]) -> None:
        """Raise ProviderError if one of these missing instances belongs to another AWS account.

        Renewed credentials may be for a different account, in which all instances would seem gone.
        """
        owners = {
            note.account: name
            for name in unlisted
            if (note := self._keys.note(name)) and note.account
        }
        account = self._api.call("sts:GetCallerIdentity")["Account"] if owners else ""
        for owner in owners.keys() - {account}:
            cause = f"{owners[owner]} belongs to the AWS account {owner}"
            raise needs_user(cause, f"use its credentials, not those of {account}")

    def _described(self, wanted: Sequence[Json]) -> Sequence[Json]:
        reservations = self._api.pages(
            "ec2:DescribeInstances", "Reservations", Filters=wanted, MaxResults=1000
        )
        return [
            instance | {"OwnerId": reservation["OwnerId"]}
            for reservation in reservations
            for instance in reservation["Instances"]
        ]

    def _machine(self, instance: Json) -> Machine:
        name = instance["InstanceId"]
        tags = _tags(instance)
        state = _state(instance)
        cause = waiting = ""
        is_queued = False
        if not _is_alive(instance):
            reason = instance.get("StateReason", {})
            message = reason.get("Message") or reason.get("Code")
            cause = _CAUSES.get(reason.get("Code")) or message or f"it is {state}"
        elif state == "pending":
            waiting = "EC2 starts the instance"
        elif state != "running":
            waiting = f'EC2 reports the unknown state "{state}"'
        elif not self._keys.login_file.exists():
            waiting = (
                f"the login key {self._keys.login_file} is lost; put it back, or give the machine "
                "up with `down --abandon-outputs`"
            )
        elif not (self._keys.note(name) or InstanceNote()).host_key:
            waiting = "it boots, and its console does not show its host key yet"
            is_young = datetime.now(UTC) < instance["LaunchTime"] + LATE_CONSOLE
            is_queued = is_young and not self._has_live_console(instance)
            if not is_young:
                waiting = "its host key is neither in the state directory nor on its console"
        price, price_now = self._prices(instance)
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
            price_stopped=as_price(tags.get(launch.DISKS)) or None,
            price_limit=price and as_price(tags.get(launch.PRICE)),
            rented_at=_first_launch(instance),
            can_resume=state in _OFF and not instance.get("InstanceLifecycle"),
        )

    def _prices(self, instance: Json) -> tuple[float | None, float | None]:
        """Return the EC2 instance's hourly prices as `(full_price, reduced_price)`.

        The full price applies while the instance runs.  Otherwise the reduced price applies, for
        extras such as disks.  The reduced price is None for a running instance, and both are None
        if unknown.
        """
        try:
            price, extras = (float(_tags(instance)[key]) for key in (launch.PRICE, launch.EXTRAS))
        except (KeyError, ValueError):
            return None, None
        if not 0 <= extras <= price < math.inf:  # Anybody in the account can edit a tag.
            return None, None
        if (state := _state(instance)) in {"pending", *_OFF, *_ENDED}:
            disks = as_price(_tags(instance).get(launch.DISKS)) if state == "stopped" else 0.0
            return price, 0.0 if state in _ENDED else disks or extras
        if instance.get("InstanceLifecycle") == "spot":
            with suppress(Unknown, ProviderError):
                now = self._catalog.prices.spot(instance["InstanceType"], _zone(instance))
                return min(price, now + extras), None
        return price, None

    def address(self, machine: str) -> SshAddress | None:
        """Return the instance's SSH address, or None until it runs and its host key is known."""
        instance = self._seen.get(machine)
        if instance is None or _state(instance) == "pending":
            instance = next(iter(self._described(filters(instance_id=machine))), None)
        if instance is None or machine in self._destroyed:
            return None
        if _state(instance) == "pending" or not _is_alive(instance):
            return None
        self._seen[machine] = instance
        if not (host_key := self._host_key(instance)):
            return None
        private = instance["PrivateIpAddress"]
        host = instance.get("PublicIpAddress") or private
        user = _tags(instance).get(launch.USER)
        return SshAddress(host, 22, user, str(self._keys.login_file), host_key, peer_host=private)

    def _host_key(self, instance: Json) -> str:
        name = instance["InstanceId"]
        note = self._keys.note(name)
        if note and note.host_key:
            return note.host_key
        try:
            latest = {"Latest": True} if self._has_live_console(instance) else {}
            console = self._api.call("ec2:GetConsoleOutput", InstanceId=name, **latest)
        except AwsRefused as error:
            if error.code != "InvalidInstanceID.NotFound":
                raise
            return ""
        if key := host_key_in(console.get("Output") or ""):
            self._keys.keep(
                name, InstanceNote(instance.get("OwnerId") or (note or InstanceNote()).account, key)
            )
        return key

    def _has_live_console(self, instance: Json) -> bool:
        """Return whether the instance shows its console output without delay, as Nitro types do.

        This looks at the instance type, because an instance's own `Hypervisor` is always "xen".
        """
        with suppress(ProviderError):
            return self._catalog.about(instance["InstanceType"]).get("Hypervisor") != "xen"
        return False

    # -- the rest ---------------------------------------------------------------------------------

    def destroy(self, machine: str) -> bool:
        """Terminate the instance, and return whether it is gone or is shutting down."""
        try:
            answer = self._api.call("ec2:TerminateInstances", InstanceIds=[machine])
            if answer["TerminatingInstances"][0]["CurrentState"]["Name"] not in _ENDED:
                return False
        except AwsRefused as error:
            if error.code == "OperationNotPermitted":
                raise needs_user(str(error), "turn its termination protection off") from None
            # A policy that is limited to our tags denies the call for an unknown instance.
            if not (error.code.startswith("InvalidInstanceID") or error.code in DENIED):
                raise
            if not self._is_gone(machine):
                if error.code in DENIED:
                    raise
                return False
        now = monotonic()
        recent = {name: at for name, at in self._destroyed.copy().items() if now < at + RELEASE_S}
        self._destroyed = recent | {machine: now}
        self._seen.pop(machine, None)
        self._rented.pop(machine, None)
        self._keys.forget(machine)
        return True

    def _is_gone(self, machine: str) -> bool:
        """Return whether an instance that EC2 does not find is really gone.

        EC2 gives the same answer for a very new instance, and for an instance of another account.
        """
        for instance in self._described(filters(instance_id=machine)):
            return _state(instance) in _ENDED
        self._check_account([machine])
        rented = self._rented.get(machine)
        return rented is None or monotonic() > rented + self.settle_time.total_seconds()

    def resume(self, machine: str) -> None:
        """Start a stopped instance."""
        self._change_state("ec2:StartInstances", machine)

    def stop(self, machine: str) -> None:
        """Stop the instance and keep its disks."""
        self._change_state("ec2:StopInstances", machine)

    def _change_state(self, action: str, machine: str) -> None:
        try:
            self._api.call(action, InstanceIds=[machine])
        except AwsRefused as error:
            if error.code != "IncorrectInstanceState":  # It is still starting or stopping.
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


def _type(offer: Offer) -> str:
    return offer.id.partition("@")[0]


def _tags(instance: Json) -> dict[str, str]:
    return {tag["Key"]: tag["Value"] for tag in instance.get("Tags", ())}


def _first_launch(instance: Json) -> datetime:
    """Return when the instance was first launched, judging by when its disks were attached.

    `LaunchTime` alone is the time of its latest start.
    """
    disks = (mapping.get("Ebs", {}) for mapping in instance.get("BlockDeviceMappings", ()))
    times: list[datetime] = [disk["AttachTime"] for disk in disks if "AttachTime" in disk]
    return min([*times, instance["LaunchTime"]])


def _state(instance: Json) -> str:
    return str(instance.get("State", {}).get("Name", ""))


def _is_alive(instance: Json) -> bool:
    return _state(instance) not in _OFF | _ENDED


def _zone(instance: Json) -> str:
    return str(instance["Placement"]["AvailabilityZone"])
