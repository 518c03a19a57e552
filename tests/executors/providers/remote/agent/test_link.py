"""What the link makes of the agent's lines."""

import os

from cluster_reconciler.executors.node.keeper.logs import encode_json_line
from cluster_reconciler.executors.providers.remote.agent.link import decode_message


def test_a_remote_machines_reply_with_a_non_utf8_file_name_can_be_decoded():
    line = encode_json_line({"id": 1, "lost": [os.fsdecode(b"caf\xe9.txt"), "é😀"]})

    assert decode_message(line) == {"id": 1, "lost": ["caf?.txt", "é😀"]}
