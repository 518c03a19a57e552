"""What the link makes of the agent's lines."""

import asyncio
import os
from contextlib import closing

from cluster_reconciler.executors.machines import SshAddress
from cluster_reconciler.executors.node.keeper.logs import encode_json_line
from cluster_reconciler.executors.providers.remote.agent.link import (
    Link,
    LinkSettings,
    decode_message,
)
from cluster_reconciler.executors.providers.remote.agent.links import LinkPool


def test_a_remote_machines_reply_with_a_non_utf8_file_name_can_be_decoded():
    line = encode_json_line({"id": 1, "lost": [os.fsdecode(b"caf\xe9.txt"), "é😀"]})

    assert decode_message(line) == {"id": 1, "lost": ["caf?.txt", "é😀"]}


def test_two_connections_can_swap_their_addresses(monkeypatch):
    monkeypatch.setattr(Link, "_maintain_connection", lambda _link: asyncio.Event().wait())
    first, second = (
        SshAddress("127.0.0.1", port, host_key=f"ssh-ed25519 {port}") for port in (1, 2)
    )
    pool = LinkPool(LinkSettings("python3", None, None, 120.0, 0.0), "cloud")

    async def swap():
        one, other = pool.acquire(first), pool.acquire(second)
        moved = await pool.move(one, second), await pool.move(other, first)
        found = [(link.address.port, link.known_host_key) for link in (one, other)]
        await pool.release(one)
        await pool.release(other)
        return moved, found

    with closing(pool):
        assert pool.run(swap()) == ((True, True), [(2, first.host_key), (1, second.host_key)])
