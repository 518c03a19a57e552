"""Removes abandoned nodes, by logging in once to hosts that no provider connects to."""

import asyncio
import threading
from collections.abc import Collection
from contextlib import suppress

from cluster_reconciler.executors.outages import AbandonedDirectory, HostLogin
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.abandoned import AbandonedDirectoryNames
from cluster_reconciler.executors.providers.remote.agent.link import Link, LinkSettings
from cluster_reconciler.executors.providers.remote.clock import monotonic
from cluster_reconciler.executors.providers.remote.transport.host_names import parse_host

WORK_S = 20.0
"""The timeout in seconds for each of two steps in cleaning up a reachable host: logging in, and
removing its abandoned nodes.
"""
ANSWER_S, POLL_S = 1.0, 0.05


def clean_up_leftover_nodes(
    given_up: Collection[AbandonedDirectory], seconds: float, stop: threading.Event
) -> list[str]:
    """Clean up nodes that were left behind earlier because their SSH hosts were unreachable.

    A node's working folder is not deleted if it has outputs that were never fetched.  Return those
    folders, as `HOST:PATH`.

    All hosts are tried at once, and any that does not answer within `seconds` is skipped.  Setting
    `stop` ends the waiting early.
    """

    async def clean_host(login: HostLogin) -> list[str]:
        """Log in to one host, and remove the nodes that were left behind there.  Return the folders
        that are kept for their unfetched outputs, as `HOST:PATH`.
        """
        # Ignore a failure.  The host's abandoned nodes stay on record, so a later cleanup retries.
        with suppress(ProviderError, ValueError):
            settings = LinkSettings(login.python, login.ssh_config, login.state_dir, 0.0, 0.0)
            abandoned = AbandonedDirectoryNames(login)
            link = Link(
                parse_host(login.host), settings, lambda changed: abandoned.reload(changed.machine)
            )
            # Give the abandoned nodes to the connection, which removes them once it has logged in.
            link.abandoned = abandoned
            try:
                await _await_login(link, seconds, stop)
                await await_removals(link, stop)
                kept, ours = (
                    await list_unfetched_output_folders(link),
                    [node.tags for node in given_up],
                )
                return [f"{link.name}:{path}" for path, tags in kept.items() if tags in ours]
            finally:
                await link.close()
        return []

    async def clean_all_hosts() -> list[list[str]]:
        return await asyncio.gather(*map(clean_host, {node.login for node in given_up}))

    return sorted({folder for folders in asyncio.run(clean_all_hosts()) for folder in folders})


async def _await_login(link: Link, seconds: float, stop: threading.Event) -> None:
    """Wait until the login to the host has succeeded or failed, or `stop` is set.

    The timeout is `seconds` while the host has not answered at all, and otherwise WORK_S.
    """
    began = monotonic()
    while not (link.tried.is_set() or stop.is_set()):
        if monotonic() > began + (WORK_S if link.heard.is_set() else seconds):
            return
        await asyncio.sleep(POLL_S)


async def await_removals(link: Link, stop: threading.Event | None = None) -> None:
    """Wait for a reconnected host to clean up the nodes that we gave up on while it was
    unreachable.

    Return early on a timeout, if the connection drops, or if `stop` is set.
    """
    end = monotonic() + WORK_S
    while link.abandoned and link.up.is_set() and monotonic() < end:
        if stop is not None and stop.is_set():
            return
        await asyncio.sleep(POLL_S)


async def list_unfetched_output_folders(link: Link) -> dict[str, dict[str, str]]:
    """Ask a host for the folders in which removed nodes have left unfetched outputs.

    Return a map from each folder's path to the tags that identify its node.  If the host does not
    answer in time, return the folders that it has reported earlier.
    """
    with suppress(ProviderError):
        return dict((await link.ask_agent_within(ANSWER_S, "kept"))["folders"])
    return dict(link.kept)
