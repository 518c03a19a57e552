"""Converts the rows of a Vast.ai listing into machines."""

import re
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from time import monotonic, time

from msgspec import Struct

from cluster_reconciler.executors.machines import Machine, SshAddress
from cluster_reconciler.executors.providers.common.ownership import ATTEMPT, NODE, OWNER, RUN
from cluster_reconciler.executors.providers.vast.api import (
    Row,
    number_field,
    price_field,
    text_field,
)
from cluster_reconciler.executors.providers.vast.label import parse_label
from cluster_reconciler.executors.providers.vast.requirements import is_port

LOAD_TIMEOUTS_MAX = 6
"""A Vast.ai machine may take at most this many times `load_timeout` to pull its container image,
even if the pull keeps making progress.
"""
_DAY_S = 86400
OVERDUE_S, FAR_S = 3600.0, 365.0 * _DAY_S
"""A live instance's end date counts as a wall time only if it is less than OVERDUE_S seconds ago,
and less than FAR_S seconds ahead.  Any other date is a placeholder, or is not enforced.
"""
_LOADING = {"", "loading", "created", "scheduling"}
_NO_IMAGE = re.compile(
    "pull access denied|manifest unknown|manifest for .* not found|invalid reference format"
)
_NO_LOGIN = re.compile("unauthorized: |(?<![Pp]ermission )denied: ")
"""Matches an authentication error from an image registry.  If the user has set no `image_login`,
the rejected credentials may be those of the Vast.ai host.
"""
_NO_START = re.compile(
    "OCI runtime|failed to start container|unresolvable CDI devices|nvidia-container-cli: "
    r"|GPU error|unable to start instance|docker_build(\(\))?:? (error|fail)|^error:"
    "|Error response from daemon(?!: No such container)|no matching manifest for"
    "|no space left on device|failed to register layer|failed to solve|exec format error",
    re.IGNORECASE,
)
"""Matches the status of a container that cannot start.  The word "error" alone is not enough,
because it also occurs in the names of packages that a host installs.
"""
_RETRY = re.compile("(?i)retrying")
_WAITS = {
    "frozen": "Vast.ai has paused it",
    "rebooting": "it reboots",
    "unknown": "Vast.ai has lost contact with its host",
}


class _ImagePull(Struct):
    """Tracks a rented machine's progress in downloading its container image.  Timestamps are
    monotonic.
    """

    began: float
    progressed: float
    messages: set[str]


class InstanceConverter:
    """Converts the instances that Vast.ai's API lists into `Machine` values.  Not thread-safe.

    It also tracks each instance's download of its container image, to detect instances that will
    never start.
    """

    def __init__(
        self, key_file: str, load_timeout: float, settle_time: float, *, has_login: bool = False
    ) -> None:
        self._key_file, self._load_timeout, self._settle_time = key_file, load_timeout, settle_time
        self._loads: dict[str, _ImagePull] = {}
        self._has_login = has_login
        self._images_that_ran = set[str]()
        self.wrong_images: set[str] = set()
        """The ids of machines whose image does not exist or is not accessible, so that trying
        another host would not help.  Any thread may read this.
        """
        self.expired: set[str] = set()
        """The ids of machines whose end date has passed.  Any thread may read this."""
        self.labels: dict[str, tuple[str, Mapping[str, str]]] = {}
        """A copy of each machine's name and tags, by id.  It identifies the machine if someone
        edits the Vast.ai label that normally stores them.  Any thread may use it.
        """

    def to_machines(self, rows: Sequence[Row]) -> list[Machine]:
        """Convert Vast.ai's complete list of our instances into `Machine` values.

        Also note how far each instance has got with downloading its container image.
        """
        started = {
            text_field(row, "id")
            for row in rows
            if text_field(row, "actual_status") not in _LOADING
        }
        self._loads = {id_: load for id_, load in self._loads.items() if id_ not in started}
        running = (row for row in rows if text_field(row, "actual_status") == "running")
        self._images_that_ran.update(text_field(row, "image_uuid") for row in running)
        self.wrong_images = {
            text_field(row, "id") for row in rows if self._is_image_unavailable(row)
        }
        self.expired = {text_field(row, "id") for row in rows if _has_expired(row)}
        return [self._machine_from_row(row) for row in rows]

    def _name_and_tags_from_label(self, row: Row) -> tuple[str, Mapping[str, str]]:
        """Return the name and tags that we stored in a Vast.ai instance's `label` field.

        If someone has overwritten that field, return the last known values.
        """
        name, tags = parse_label(text_field(row, "label"))
        if tags.keys() >= {OWNER, RUN, NODE, ATTEMPT}:
            self.labels[text_field(row, "id")] = name, tags
        return self.labels.get(text_field(row, "id"), (name, tags))

    def _is_image_unavailable(self, row: Row) -> bool:
        """Return whether the registry has refused this instance's container image, and no instance
        has been seen to run that image.
        """
        message = (
            text_field(row, "status_msg") if text_field(row, "actual_status") in _LOADING else ""
        )
        is_refused = _NO_IMAGE.search(message) or (self._has_login and _NO_LOGIN.search(message))
        return bool(is_refused) and text_field(row, "image_uuid") not in self._images_that_ran

    def _machine_from_row(self, row: Row) -> Machine:
        """Convert one instance in Vast.ai's API response into a `Machine` with its state, address
        and price.
        """
        status = text_field(row, "actual_status")
        message = text_field(row, "status_msg")[-200:]
        address = self._ssh_address_of(row) if status not in _LOADING else None
        cause, waiting, waits_at_most = "", "", None
        if status in _LOADING:
            cause = self._why_it_never_starts(row, message)
            if not cause:
                waits_at_most = (
                    self._image_pull_deadline(self._loads[text_field(row, "id")]) - monotonic()
                )
            waiting = "its host loads the image" + (f" ({message})" if message else "")
            if status == "scheduling":
                waiting = "it waits for its GPUs, which somebody else may have rented"
        elif status == "offline":
            cause = "its host is offline"
        elif status in {"exited", "stopped"}:
            cause = _why_stopped(row)
        elif status != "running":
            waiting = _WAITS.get(status, f"Vast.ai calls it {status!r} ({message or 'no message'})")
        elif address is None:
            waiting = "its host has not opened a port for SSH"
        # Report only the disk's price for a loading or stopped instance, as nothing else is billed.
        is_idle = status in {*_LOADING, "exited", "stopped"}
        disk_price = 0.0 if status == "offline" else price_field(row, "storage_total_cost")
        began = number_field(row, "start_date") or 0
        time_left, wall_time = (None, None) if cause else _time_left_and_wall_time(row)
        return Machine(
            text_field(row, "id"),
            *self._name_and_tags_from_label(row),
            alive=not cause,
            waiting="" if cause else waiting,
            is_queued=not cause and status in _LOADING,
            cause=cause,
            address=None if cause and status != "offline" else address,
            host=text_field(row, "machine_id"),
            price=price_field(row, "dph_total"),
            price_now=disk_price if is_idle or status == "offline" else None,
            rented_at=datetime.fromtimestamp(began, UTC) if 0 < began < time() + _DAY_S else None,
            waits_at_most=waits_at_most,
            can_resume=bool(cause) and is_idle and _can_resume(row),
            is_offline=status == "offline",
            price_stopped=price_field(row, "storage_total_cost"),
            time_left=time_left,
            wall_time=wall_time,
        )

    def _why_it_never_starts(self, row: Row, message: str) -> str:
        """Return why an instance that is still loading its container image will never start, or "".

        `message` is its status text.  A new text counts as progress, which extends the timeout.
        """
        whole = text_field(row, "status_msg")
        if _NO_IMAGE.search(whole) or _NO_LOGIN.search(whole):
            advice = "check `image`, and `image_login` if it is private"
            return f"its image cannot be pulled ({message}); {advice}"
        if _has_container_start_failed(row):
            return f"its host cannot start the container ({message})"
        now = monotonic()
        load = self._loads.setdefault(text_field(row, "id"), _ImagePull(now, now, set()))
        if message not in load.messages:
            load.messages.add(message)
            load.progressed = now
        if text_field(row, "intended_status") == "stopped" and now > load.began + self._settle_time:
            return _why_stopped(row)
        if now > self._image_pull_deadline(load):
            cause = f"its host has not loaded the image in {(now - load.began) / 60:.0f} min"
            return f"{cause} ({message or 'no message'}); raise min_down_mbps or load_timeout"
        return ""

    def _image_pull_deadline(self, load: _ImagePull) -> float:
        """Return the monotonic time at which to give up on the download of a container image."""
        timeout = self._load_timeout
        return min(load.progressed + timeout, load.began + LOAD_TIMEOUTS_MAX * timeout)

    def _ssh_address_of(self, row: Row) -> SshAddress | None:
        host = text_field(row, "public_ipaddr")
        table = row.get("ports")
        ports = {}
        for name, bindings in table.items() if isinstance(table, dict) else ():
            inner = re.fullmatch("([0-9]+)/tcp", name)
            first = bindings[0] if isinstance(bindings, list) and bindings else None
            if inner and isinstance(first, dict):
                outer = text_field(first, "HostPort")
                if is_port(outer):
                    ports[int(inner[1])] = int(outer)
        if not host or 22 not in ports:
            return None
        return SshAddress(
            host,
            ports.pop(22),
            "root",
            self._key_file,
            trust_first_key=True,
            peer_host=host,
            ports=tuple(sorted(ports.items())),
            is_behind_nat=True,
        )


def _has_container_start_failed(row: Row) -> bool:
    """Return whether Vast.ai's latest try to start this instance's container has failed."""
    return bool(_NO_START.search(_RETRY.split(text_field(row, "status_msg"))[-1]))


def _has_expired(row: Row) -> bool:
    """Return whether the end date of the instance's rental has passed."""
    return (number_field(row, "start_date") or 0) < (number_field(row, "end_date") or 0) <= time()


def _time_left_and_wall_time(row: Row) -> tuple[float | None, float | None]:
    """Return the seconds until the rental's end date, and the seconds from its start to that date.
    Each is None if it is unknown.
    """
    began, ends = (number_field(row, name) or 0 for name in ("start_date", "end_date"))
    left = ends - time()
    if ends <= began or not -OVERDUE_S < left < FAR_S:
        return None, None
    return max(left, 0.0), ends - began if began > 0 else None


def _can_resume(row: Row) -> bool:
    """Return whether a stopped Vast.ai instance may start again, so that its disk is worth keeping.

    It will not if its container fails to start.  A spot instance is taken to be outbid here, and is
    waited for only if its own timer may have stopped it, which `CloudMachineSource` decides.  An
    expired instance starts if its host extends the rental, and the user can copy its files
    meanwhile.
    """
    return not (row.get("is_bid") or _has_container_start_failed(row))


def _why_stopped(row: Row) -> str:
    if _has_expired(row):
        return "its rental has reached the end date that its host set; raise min_duration"
    if row.get("is_bid"):
        return "it was outbid, or its container has ended"
    if text_field(row, "intended_status") == "stopped":
        return "it was stopped, by a person or because the account has no credit left"
    message = text_field(row, "status_msg")[-200:]
    return f"its container has ended ({message})" if message else "its container has ended"
