"""Where `ssh` is not installed, asyncssh logs in, and refuses what it cannot check."""

import shutil
import sys

import pytest

from cluster_reconciler import ProviderError, SshProvider
from cluster_reconciler.executors.machines import SshAddress
from cluster_reconciler.executors.providers.common import key_pairs
from cluster_reconciler.executors.providers.remote.transport.ssh import Dialer
from tests.kits.ssh import configurations
from tests.kits.ssh.configurations import JUMP, plain
from tests.kits.ssh.hosts import new_key
from tests.kits.ssh.logins import refusal, said_by
from tests.kits.ssh.ssh_kit import workers
from tests.kits.waiting import DEADLINE_S

NEEDS_SSH = "needs the program `ssh`"


@pytest.fixture
def no_ssh(monkeypatch):
    """The lab still finds its programs."""
    which = shutil.which
    monkeypatch.setattr(
        shutil, "which", lambda name, **more: None if "ssh" in name else which(name, **more)
    )


@pytest.mark.server
def test_an_ssh_node_runs_through_asyncssh_when_the_ssh_program_is_missing(lab, start, monkeypatch):
    lab.host()
    monkeypatch.setenv("PATH", str(lab.folder))

    assert start(workers(1)).wait_converged(DEADLINE_S).counts.ready == 1


@pytest.mark.server
def test_an_ssh_node_runs_when_asyncssh_is_not_installed(lab, start, monkeypatch):
    lab.host()
    monkeypatch.setitem(sys.modules, "asyncssh", None)

    assert start(workers(1)).wait_converged(DEADLINE_S).counts.ready == 1


def test_ssh_provider_suggests_installing_openssh_or_asyncssh_when_both_are_missing(
    no_ssh, monkeypatch
):
    monkeypatch.setitem(sys.modules, "asyncssh", None)

    with pytest.raises(ProviderError, match=r"install OpenSSH's client, or .*install asyncssh"):
        SshProvider(["h0"])


@pytest.mark.server
@pytest.mark.parametrize(
    ("prepare", "cause"),
    [
        (configurations.key_in_agent, ""),
        (configurations.host_certificate, ""),
        (plain(JUMP, hosts=2), ""),
        (plain("Host h1\nProxyCommand ssh -F {at}/config -W %h:%p h0", hosts=2), ""),
        (configurations.locked_key, "no key is accepted"),
        (plain("StrictHostKeyChecking no", known=""), "is not in known_hosts"),
        (plain(JUMP, known="", hosts=2), "jump host h0: its key"),
        (plain(known="* {other}"), "differs from the one in known_hosts"),
        (plain(known="* {key}@revoked * {key}"), "revoked"),
        (plain("HostKeyAlgorithms rsa-sha2-512"), "check HostKeyAlgorithms"),
        (plain("ProxyCommand false"), "the host's ProxyCommand fails"),
        (plain("RevokedHostKeys {at}/other.pub"), NEEDS_SSH),
        (plain("RequiredRSASize 3072"), NEEDS_SSH),
        (plain("CheckHostIP yes"), NEEDS_SSH),
    ],
)
def test_asyncssh_fallback_supports_common_settings_and_enforces_host_key_restrictions(
    lab, no_ssh, prepare, cause
):
    prepare(lab)

    said = refusal(SshAddress(lab.hosts[-1].name), str(lab.config))

    assert cause in said and bool(said) == bool(cause), said


@pytest.mark.server
def test_without_openssh_connecting_is_refused_if_an_included_ssh_config_sets_revoked_host_keys(
    lab, no_ssh
):
    (lab.folder / "more.conf").write_text("RevokedHostKeys /list\n")
    lab.configure(f"Include {lab.folder}/*.conf\nHostName 127.0.0.1")

    assert f"RevokedHostKeys {NEEDS_SSH}" in refusal(SshAddress("h0"), str(lab.config))


@pytest.mark.server
def test_asyncssh_fallback_logs_in_with_a_generated_key_and_pins_the_first_host_key(
    lab, no_ssh, tmp_path
):
    host = lab.host()
    key_pairs.ensure_private_key(key := tmp_path / "made")
    (lab.folder / "key.pub").write_text(key_pairs.public_key(key))
    address = SshAddress(host.address, host.port, key_file=str(key), trust_first_key=True)
    dialer = Dialer(address, None, lambda: None)
    assert (said_by(dialer), dialer.host_key().split()) == ("", lab.host_key.split()[:2])

    (lab.folder / "host_key").unlink()
    new_key(lab.folder / "host_key")
    host.power_off()
    host.power_on()

    assert "is not the expected one" in said_by(dialer)
