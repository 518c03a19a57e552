"""The manual's recipe for `ssh`, with the real programs."""

import os

import pytest

from tests.kits.documents import blocks, shell
from tests.kits.metrics_kit import program
from tests.kits.ssh.hosts import SSHD, lacks, new_key

pytestmark = pytest.mark.server


def test_ssh_reaches_the_named_node_through_exec(user, tmp_path):
    # Given two nodes, and a home with a key and the page's configuration
    program("ssh")
    if SSHD is None:
        lacks("sshd (openssh-server)")
    if os.getuid() == 0:
        os.makedirs("/run/sshd", exist_ok=True)
    (tmp_path / "cluster.toml").write_text(
        'name = "train"\n[groups.worker]\ncount = 2\n'
        'command = "echo $CLUSTER_RECONCILER_NODE >name; exec sleep 300"\n'
    )
    user("up -d")
    page, home = "docs/reference/exec.md", tmp_path / "home"
    (home / ".ssh").mkdir(parents=True)
    new_key(home / ".ssh/id_ed25519")
    [config] = blocks(page, "sshconfig")
    (home / ".ssh/config").write_text(config)
    [commands] = [text for text in blocks(page, "bash") if "ssh-keygen" in text]
    # ssh ignores HOME, and would read the files of whoever runs the tests.
    own_files = "-F ~/.ssh/config -i ~/.ssh/id_ed25519 -o IdentityAgent=none -o BatchMode=yes"
    ssh = f'ssh() {{ command ssh {own_files} "$@"; }}\n'

    # When the page's commands run
    listing = shell(ssh + commands, HOME=str(home))

    # Then they list a node's folder, and each name leads to its own node
    assert {"authorized_keys", "host_key", "name"} <= set(listing.split())
    ask = "for node in worker-0 worker-1; do ssh $node 'cat \"$NODE_FOLDER/name\"'; done"
    assert shell(ssh + ask, HOME=str(home)).split() == ["worker-0", "worker-1"]
    user("down")
