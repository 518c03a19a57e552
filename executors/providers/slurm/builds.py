"""Builds the environments of `requirements` on the login node, for `build_on_login`.

Each build is a keeper that ends with this process; see `node/agent/login_build.py`.  A pass that
runs in a job cannot build.  It only looks for the empty file that marks a finished build.
"""

import asyncio
import json
import math
import os
import re
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from datetime import timedelta
from hashlib import sha256
from pathlib import Path
from time import monotonic

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.executors import requirements
from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.node.keeper.logs import encoded
from cluster_reconciler.executors.provider import ProviderError, Wait
from cluster_reconciler.executors.providers.common.keeper_program import (
    login_build_program,
    python_line,
)
from cluster_reconciler.executors.providers.common.node_spec import build_spec
from cluster_reconciler.executors.providers.common.reporter import build_wait
from cluster_reconciler.executors.providers.remote.agent.links import Links
from cluster_reconciler.executors.providers.remote.transport.channel import (
    Channel,
    Fault,
    last_line,
)
from cluster_reconciler.executors.providers.remote.transport.programs import CommandDialer
from cluster_reconciler.executors.providers.slurm.clients import AWAY_S, PASS_JOB, Clients
from cluster_reconciler.messages import (
    AttemptIdentity,
    BootSpec,
    CreateDeferred,
    Lifecycle,
    LogicalNodeSpec,
    RunNodeGroupSpec,
    WaitKind,
)
from cluster_reconciler.messages.addresses import group_of, named_node
from cluster_reconciler.messages.pools import served_by
from cluster_reconciler.messages.shape import first_node

AT_ONCE = 2
"""The most builds at a time, since others use the login node too."""
VALID_S = 600.0
"""The seconds for which a build's outcome holds.  An index may return, or a folder be deleted."""
ASK_MIN_S, ASK_MAX_S = 0.5, 15.0
SILENCE_S = 120.0
LOG_LINES_MAX = 10_000
_HELLO = {"t": "hello", "owner": "its parent", "epoch": 1, "position": 0, "silence": None}
_OF_INSTALLERS = r"(PIP|UV|CONDA|MAMBA)_?\w*|PATH|CLUSTER_RECONCILER_PYTHON"


class _Recipe(Struct, frozen=True):
    """The settings of a node that may decide which environment it gets."""

    boot: BootSpec
    workdir: str
    group: str

    @property
    def key(self) -> str:
        settings = msgspec.json.encode((self.boot, self.workdir), order="deterministic")
        return sha256(settings).hexdigest()[:24]

    @property
    def title(self) -> str:
        return f"the login node's build for {self.group}"


class _Build(Struct):
    recipe: _Recipe
    wait: Wait
    task: asyncio.Task[None] | None = None
    is_built: bool = False
    failure: ProviderError | None = None
    expires: float = math.inf
    waiters: dict[AttemptIdentity, float] = {}
    """When each waiting node has last asked."""
    told: set[str] = set()
    """The groups that have got the failure."""
    output: deque[str] = msgspec.field(default_factory=lambda: deque(maxlen=LOG_LINES_MAX))


def _recipe_of(spec: LogicalNodeSpec) -> _Recipe | None:
    """Return the node's recipe, which the rows of a sweep share unless they choose packages."""
    job = spec.boot.lifecycle
    if job is None or not job.requirements:
        return None
    packed = requirements.with_digest(job.requirements_digest, job.requirements)
    named = packed.variables if packed else ()
    env = {
        name: value
        for name, value in spec.boot_with_values.env.items()
        if name not in spec.values or name in named or re.fullmatch(_OF_INSTALLERS, name)
        if not named_node(value)
    }
    job = Lifecycle(
        requirements=job.requirements,
        requirements_digest=job.requirements_digest,
        setup_time=job.setup_time,
    )
    boot = BootSpec(env=env, env_file=spec.boot.env_file, shell=spec.boot.shell, lifecycle=job)
    return _Recipe(boot, spec.shape.options.get("workdir", ""), served_by(spec.group_id))


class LoginBuilds:
    """Holds jobs back until their environments are built.  Its state is on the loop of `links`."""

    def __init__(
        self,
        clients: Clients,
        links: Links,
        marks: Path,
        groups: Callable[[], list[RunNodeGroupSpec]],
    ) -> None:
        """Prepare to build for `groups()`, and to mark finished builds in the folder `marks`."""
        self._clients, self._links, self._marks, self._groups = clients, links, marks, groups
        self._builds: dict[str, _Build] = {}
        self._known_groups: list[RunNodeGroupSpec] = []
        self._recipes: dict[str, _Recipe] = {}
        self._refused: set[AttemptIdentity] = set()
        self._turn = asyncio.Semaphore(AT_ONCE)
        self._is_in_job = bool(os.environ.get(PASS_JOB))
        self._has_begun = PASS_JOB in os.environ

    def prepare(
        self, identity: AttemptIdentity, spec: LogicalNodeSpec, *, has_passes: bool
    ) -> CreateDeferred | None:
        """Return None if the node's job may be submitted.  Raises ProviderError after a failure.

        With passes, the run's first job also waits for later steps, whose failure then ends `up`.
        """
        own = _recipe_of(spec)
        if not self._is_in_job:
            return self._links.run(self._prepare(identity, own, has_passes=has_passes))
        if own and (cause := self._why_unmarked(own)):
            raise ProviderError(cause, retry_after=ASK_MAX_S, needs_user=True)
        return None

    def _why_unmarked(self, recipe: _Recipe) -> str:
        if (self._marks / recipe.key).exists():
            return ""
        return f"{recipe.title} has not finished; run `apply` on a login node"

    async def _prepare(
        self, identity: AttemptIdentity, own: _Recipe | None, *, has_passes: bool
    ) -> CreateDeferred | None:
        self._follow_groups()
        needed = [own] if own else []
        if has_passes and not self._has_begun:
            needed += self._recipes.values()
        build = self._first_unfinished(needed)
        if identity in self._refused:
            self._refused.remove(identity)
            self._links.notices.waits(identity, None)
        if build is None:
            self._has_begun = True
            return None
        if build.failure:
            return self._refuse(identity, build, build.failure)
        build.waiters[identity] = monotonic()
        self._links.notices.waits(identity, build.wait)
        return CreateDeferred(timedelta(seconds=min(ASK_MIN_S + build.wait.lasted / 4, ASK_MAX_S)))

    def _refuse(
        self, identity: AttemptIdentity, build: _Build, failure: ProviderError
    ) -> CreateDeferred:
        """Raise the failure once for each group.  Its other nodes and tries only wait."""
        if (group := group_of(identity.node)) not in build.told:
            build.told.add(group)
            raise failure
        kind = WaitKind.NEVER_STARTS if failure.error.needs_user else WaitKind.LOGIN_BUILD
        what = f"a change or the next try, since {build.recipe.title} failed"
        self._refused.add(identity)
        self._links.notices.waits(identity, Wait(what, build.expires - monotonic(), kind=kind))
        return CreateDeferred(timedelta(seconds=ASK_MAX_S))

    def unfinished(self) -> str:
        """Begin the builds of all groups, and describe one that has not succeeded, if any."""

        async def look() -> str:
            self._follow_groups()
            if self._is_in_job:  # This pass must end, but the user should not learn it too late.
                causes = filter(None, map(self._why_unmarked, self._recipes.values()))
                self._links.notices.warn("builds on the login node", next(causes, None))
                return ""
            built = {key for key, build in self._builds.items() if build.is_built}
            build = self._first_unfinished([r for k, r in self._recipes.items() if k not in built])
            return str(build.failure or f"the run needs {build.wait.what}") if build else ""

        with suppress(ProviderError):  # The provider is closed.
            return self._links.run(look())
        return ""

    def _follow_groups(self) -> None:
        """Note the recipes of the current groups, and end the builds that none of them needs."""
        if (groups := self._groups()) == self._known_groups:
            return
        self._known_groups, self._recipes = groups, {}
        for group in groups:
            node = first_node(group)
            for row in group.matrix or ({},):
                if recipe := _recipe_of(replace(node, values=row)):
                    self._recipes.setdefault(recipe.key, recipe)
        for key in self._builds.keys() - self._recipes.keys():
            if task := self._builds.pop(key).task:
                task.cancel()

    def _first_unfinished(self, recipes: list[_Recipe]) -> _Build | None:
        """Begin the builds that are due.  Return a failed one, or else a running one, or None."""
        unfinished = []
        for recipe in recipes:
            build = self._builds.get(recipe.key)
            if build is None or monotonic() > build.expires:
                wait = Wait(recipe.title, math.inf, kind=WaitKind.LOGIN_BUILD)
                build = self._builds[recipe.key] = _Build(recipe, wait)
                build.task = asyncio.create_task(self._run(build))
            if not build.is_built:
                unfinished.append(build)
        return min(unfinished, key=lambda build: build.failure is None, default=None)

    async def _run(self, build: _Build) -> None:
        cause, lasts = "", True
        try:
            async with self._turn:
                await self._build(build)
            self._marks.mkdir(0o700, parents=True, exist_ok=True)
            (self._marks / build.recipe.key).touch()
            build.is_built = True
        except ProviderError as error:
            cause, lasts = str(error), error.error.needs_user
        except Fault as fault:
            cause, lasts = fault.text, False  # The login host paces its own logins.
        except TimeoutError:
            cause, lasts = f"it has not answered for {SILENCE_S:g} s", False
        except Exception as error:  # noqa: BLE001 - no node may wait for a build that has ended
            cause = str(error)
        finally:
            for identity in build.waiters:
                self._links.notices.waits(identity, None)
        build.expires = monotonic() + (VALID_S if lasts else AWAY_S)
        if not build.is_built:
            # The file comes before the cause, since a long message loses its end.
            text = f"{build.recipe.title} failed{self._save_output(build)}: {cause}"
            build.failure = ProviderError(text, retry_after=AWAY_S, needs_user=lasts)

    def _save_output(self, build: _Build) -> str:
        """Write the output, which no node's log has, to a file.  Return a note that names it."""
        file = self._marks / f"{build.recipe.key[:8]}.log"
        if build.output:
            with suppress(OSError):
                self._marks.mkdir(0o700, parents=True, exist_ok=True)
                file.write_text("\n".join(build.output) + "\n", "utf-8", "replace")
                return f" (see {file})"
        return ""

    async def _build(self, build: _Build) -> None:
        settings = self._links.settings
        spec = await asyncio.to_thread(build_spec, build.recipe.boot)
        spec["workdir"] = build.recipe.workdir
        spec["environment"]["state_dir"] = settings.state_dir or ""
        address = await asyncio.to_thread(self._clients.as_job)
        with closing(CommandDialer(address, settings.python, settings.ssh_config)) as dialer:
            async with dialer.run(python_line(settings.python)) as channel:
                channel.write(login_build_program() + encoded(spec) + encoded(_HELLO))
                if not await self._hear(build, channel):
                    errors = await asyncio.wait_for(channel.stderr.read(65536), SILENCE_S)
                    raise ProviderError(last_line(errors, spec["secrets"]) or "it was killed")

    async def _hear(self, build: _Build, channel: Channel) -> bool:
        """Follow the keeper until it has built, or return False if it ends without a word."""
        rest = b""
        while data := await asyncio.wait_for(channel.stdout.read(65536), SILENCE_S):
            *lines, rest = (rest + data).split(b"\n")
            for report in (json.loads(line) for line in lines if line.startswith(b'{"t":')):
                if report.get("reason"):
                    raise ProviderError(report["reason"], needs_user=True)
                if report.get("stage") in {"running", "ready"}:
                    return True
                if report["t"] == "output":
                    logger.debug("{}: {}", build.recipe.title, report["text"])
                    build.output.extend(report["text"].split("\n"))
                elif wait := build_wait(report, build.recipe.title):
                    self._show(build, replace(wait, kind=WaitKind.LOGIN_BUILD))
        return False

    def _show(self, build: _Build, wait: Wait) -> None:
        build.wait = wait
        for identity, asked_at in build.waiters.copy().items():
            is_gone = monotonic() > asked_at + 2 * ASK_MAX_S  # As after `cancel`.
            self._links.notices.waits(identity, None if is_gone else wait)
            if is_gone:
                del build.waiters[identity]
