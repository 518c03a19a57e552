"""A project on the hosts of a lab, used through the command line."""

import json
import re

from tests.kits.ssh.hosts import run


def write_project(folder, lab, groups, provider=""):
    """`groups`: the keys of each, by its name."""
    lines = ['name = "lab"', "[providers.ssh]", f"hosts = {[host.name for host in lab.hosts]}"]
    lines += [f"ssh_config = '{lab.config}'", provider]
    for name, keys in groups.items():
        lines += [f"[groups.{name}]", "provider = 'ssh'"]
        lines += (f"{key} = {json.dumps(value)}" for key, value in keys.items())
    (folder / "cluster.toml").write_text("\n".join(lines))


def workers(count, **more):
    return {"count": count, "command": "echo up; exec sleep 1000", "ready.output": "up", **more}


def hint_in(text, verb):
    """The first command with this verb that the text suggests."""
    found = re.search(f"`({verb}[^`]*)`", text)
    assert found, text
    return found[1]


def cut_off(lab, host):
    """Its nodes go on, but no login works.  Returns the function that ends this."""
    before = lab.config.read_text()
    lab.configure_first(f"Host {host.name}\n ProxyCommand false")
    host.hang_up()
    return lambda: lab.config.write_text(before)


def rename(lab, host, name):
    assert host.cable, "only an isolated host has a name of its own"
    run("ssh", "-F", lab.config, host.name, "hostname", name)
