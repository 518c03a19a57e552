"""A node that was given up on a silent host is looked for, whatever becomes of the file."""

import pytest

from cluster_reconciler.executors.outages import HostLogin
from cluster_reconciler.executors.providers.common.abandoned import (
    AbandonedDirectoryNames,
    abandoned_directories,
)
from tests.kits.control.fixtures import user  # noqa: F401
from tests.kits.ssh.outage_kit import cut_off, hint_in, workers, write_project
from tests.kits.ssh.ssh_kit import assert_clean
from tests.kits.variants import proofs

# ruff: noqa: F811  # `user` is a fixture

GPU1, ROOT = HostLogin("gpu1", "python3", "/config", None), "/state/host-a"
LOCAL = 'name = "lab"\n[groups.w]\ncommand = "echo up; exec sleep 1000"\nready.output = "up"\n'


@pytest.mark.usefixtures("user")
@pytest.mark.parametrize(
    ("root", "login", "said", "is_there"),
    [
        (ROOT, GPU1, {"root": ROOT}, True),
        (
            ROOT,
            HostLogin("new", "python3", "/other", None),
            {"root": ROOT, "aliases": ["gpu1"]},
            True,
        ),
        (ROOT, HostLogin("new", "python3", "/config", None), {"root": ROOT}, False),
        (ROOT, GPU1, {"root": "/state/host-b"}, False),
        ("", GPU1, {"root": ROOT}, True),
        ("", HostLogin("gpu1", "python3", "/config", "/scratch"), {"root": ROOT}, False),
    ],
    ids=["same", "renamed", "namesake", "another machine", "never seen", "another state_dir"],
)
def test_the_list_of_nodes_left_behind_on_a_host_is_loaded_only_when_connecting_to_that_same_host(
    root, login, said, is_there
):
    AbandonedDirectoryNames(GPU1).store("place", {}, root)
    abandoned = AbandonedDirectoryNames(login)

    abandoned.reload(said)

    assert abandoned == ({"place"} if is_there else set())


def give_up(user, lab):
    """A node with unfetched outputs goes on on h0, and its run has ended."""
    host, command = lab.host(), "echo 1 > model; echo up; exec sleep 1000"
    write_project(user.folder, lab, {"w": workers(1, command=command, outputs=["model"])})
    user("up -d")
    mend = cut_off(lab, host)
    user("hosts gone h0 --no-wait")
    assert "not checked: h0 is declared gone" in user("down --abandon-outputs")
    return host, mend


@pytest.mark.server
def test_abandoned_nodes_are_cleaned_up_even_on_a_host_that_is_no_longer_configured(user, lab):
    host, mend = give_up(user, lab)
    (user.folder / "cluster.toml").write_text(LOCAL)

    assert "not checked: h0 was abandoned, and may still run w-0" in user("up --once", 1)
    assert "not checked: h0" in user("gc", 1)
    assert host.processes("sleep")

    mend()
    said = user("up --once")
    [kept] = host.home.glob("**/kept/cr-*")
    assert (f"kept in h0:{kept}" in said, "nothing is left" in said) == (True, False)
    assert_clean([host])


@pytest.mark.server
@pytest.mark.parametrize("verb", ["gc", *proofs("hosts", "down", "up --once")])
@pytest.mark.parametrize("change", ["list", "state_dir", "alias"])
def test_nodes_left_on_an_unreachable_host_are_cleaned_up_later_despite_changed_host_settings(
    user, lab, verb, change
):
    host, mend = give_up(user, lab)
    mend()
    file, other = user.folder / "cluster.toml", lab.host()
    lab.configure(f"Host again\n HostName {host.address}\n Port {host.port}")
    if change == "alias":
        lab.configure_first("Host h0\n ProxyCommand false")
    hosts = {"list": f"['{other.name}']", "state_dir": "['h0']\nstate_dir = '~/new'"}
    file.write_text(file.read_text().replace("['h0']", hosts.get(change, "['again']")))

    if change == "alias" and verb in {"gc", "down"}:  # These read no file.
        assert "not checked: h0" in user(verb, int(verb == "gc"))
        user("hosts")
    else:
        user(verb)

    assert abandoned_directories() == []
    assert_clean([host])


@pytest.mark.server
def test_gc_command_with_the_forget_flag_deletes_the_record_of_an_abandoned_host(user, lab):
    give_up(user, lab)
    assert "there are some on h0" in user("gc --forget h9", 2)

    assert "h0 is forgotten, with w-0" in user(hint_in(user("gc", 1), "gc --forget"))
    assert abandoned_directories() == []


@pytest.mark.server
def test_down_command_reports_outputs_that_remain_on_a_host_that_was_abandoned_and_has_come_back(
    user, lab
):
    host, mend = give_up(user, lab)
    mend()
    user("up -d")

    report = user.json("down")

    assert report["kept_outputs"] == [f"h0:{one}" for one in host.home.glob("**/kept/cr-*")] != []
