"""A host key is refused exactly when the installed `ssh` refuses it."""

import subprocess

import pytest

from cluster_reconciler import StartFailed
from cluster_reconciler.executors.machines import SshAddress
from cluster_reconciler.executors.providers.remote.transport.ssh import Dialer
from tests.kits.ssh.hosts import QUICK, Lab, new_key, run
from tests.kits.ssh.logins import PASSES, refusal, said_by
from tests.kits.ssh.ssh_kit import workers
from tests.kits.waiting import DEADLINE_S

pytestmark = pytest.mark.server


KNOWN, CA, BOTH = "* {host_key}", "@cert-authority * {ca}", "* {rsa}* {host_key}"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """h0 has one key, h1 also an RSA key, and h2 a certificate."""
    with Lab(at := tmp_path_factory.mktemp("keys"), QUICK) as lab:
        new_key(at / "ca")
        run("ssh-keygen", "-t", "rsa", "-b", 2048, "-N", "", "-f", at / "rsa")
        run("ssh-keygen", "-s", at / "ca", "-hIh2", "-z7", "-n127.0.0.1", at / "host_key.pub")
        (at / "serial.pub").write_text("serial: 7\n")
        for name in ("host_key", "ca", "rsa", "serial"):
            run("ssh-keygen", "-kf", at / f"{name}.krl", "-s", at / "ca.pub", at / f"{name}.pub")
        (at / "cut.krl").write_bytes((at / "rsa.krl").read_bytes()[:-9])
        (at / "empty").touch()
        (at / "list").write_text(f"# old\n\n{(at / 'rsa.pub').read_text()}  {lab.host_key}")
        # Newer servers block an address after a few connections without a login.
        version = subprocess.run(["ssh", "-V"], capture_output=True, text=True, check=True).stderr
        has_penalties = float(version.removeprefix("OpenSSH_").partition("p")[0]) >= 9.8
        for line in ("", f"HostKey {at}/rsa", f"HostCertificate {at}/host_key-cert.pub"):
            lab.host(line + "\nPerSourcePenalties no" * has_penalties)
        yield lab


def configured(lab, settings, known):
    words = {path.stem: path.read_text() for path in lab.folder.glob("*.pub")}
    lab.known_hosts.write_text(known.format(**words, port=lab.hosts[0].port))
    config = lab.folder / "changed"
    settings = settings.format(lab.folder)
    config.write_text(f"BatchMode yes\n{settings}\nHost *\n{lab.config.read_text()}")
    return str(config)


def ssh_logs_in(host, config):
    words = ["ssh", "-F", config, "-oUpdateHostKeys=no", "-oKexAlgorithms=curve25519-sha256"]
    return (
        subprocess.run([*words, host, "true"], input="", timeout=DEADLINE_S, check=False).returncode
        == 0
    )


@pytest.mark.parametrize(
    ("host", "settings", "known", "cause"),
    [
        ("h0", "RevokedHostKeys {}/list", KNOWN, "is revoked by RevokedHostKeys"),
        ("h0", "RevokedHostKeys {}/host_key.krl", KNOWN, "is revoked by RevokedHostKeys"),
        ("h0", "RevokedHostKeys {}/rsa.pub", KNOWN, ""),
        ("h0", "RevokedHostKeys {}/gone", KNOWN, "gone: No such file"),
        ("h2", "RevokedHostKeys {}/rsa.krl", CA, ""),
        ("h2", "RevokedHostKeys {}/ca.krl", CA, "CA is revoked"),
        ("h0", "", KNOWN + "@revoked * {host_key}", "@revoked"),
        ("h0", "HostKeyAlgorithms rsa-sha2-512", KNOWN, "ssh-ed25519, which HostKeyAlgorithms"),
        ("h1", "HostKeyAlgorithms rsa-*", BOTH, ""),
        ("h1", "RequiredRSASize 3072", "* {rsa}", "check RequiredRSASize"),
        ("h2", "CASignatureAlgorithms -ssh-ed25519", CA, "CASignatureAlgorithms excludes"),
        ("h2", "HostKeyAlias other", CA, "certificate that is refused"),
        ("h0", "HostKeyAlias other", "other {host_key}", ""),
        ("h1", "Host h1\nProxyJump h0\nHost h0\nRevokedHostKeys {}/list", KNOWN, "jump host h0"),
        ("h0", "RevokedHostKeys {}/host_key-cert.pub", KNOWN, "is revoked"),
        ("h0", "RevokedHostKeys {}/empty", KNOWN, ""),
        ("h0", "RevokedHostKeys none", KNOWN, ""),
        ("h0", "RevokedHostKeys {}/known_hosts", KNOWN, "invalid format; repair that file"),
        ("h0", "RevokedHostKeys {}/cut.krl", KNOWN, "repair that file"),
        ("h1", "RevokedHostKeys {}/host_key.pub", BOTH, "is revoked"),
        ("h2", "RevokedHostKeys {}/rsa.krl", KNOWN, ""),
        ("h2", "RevokedHostKeys {}/ca.pub", CA, "CA is revoked"),
        ("h2", "RevokedHostKeys {}/ca.pub", KNOWN, "CA is revoked"),
        ("h2", "RevokedHostKeys {}/serial.krl", CA, "is revoked"),
        ("h2", "RevokedHostKeys {}/host_key.pub", CA, "is revoked"),
        ("h0", "", "127.0.0.1 {host_key}@revoked [127.0.0.1]:{port} {host_key}", "@revoked"),
        ("h2", "", CA + "@revoked * {ca}", "CA is revoked by @revoked"),
        ("h0", "HostKeyAlgorithms -*25519*", KNOWN, "HostKeyAlgorithms excludes"),
        ("h0", "HostKeyAlgorithms *-cert-*", KNOWN, "HostKeyAlgorithms excludes"),
        ("h0", "HostKeyAlgorithms ^rsa-sha2-512", KNOWN, ""),
        ("h1", "HostKeyAlgorithms ^rsa-sha2-512", KNOWN, "check HostKeyAlgorithms"),
        ("h1", "HostKeyAlgorithms +ssh-rsa", "* {rsa}", ""),
        ("h1", "RequiredRSASize 2048", "* {rsa}", ""),
        ("h2", "CASignatureAlgorithms -ssh-ed25519", CA + KNOWN, ""),
        ("h0", "HostName localhost", "[127.0.0.1]:{port} {host_key}", "not in known_hosts"),
        ("h1", "Host h1\nProxyJump h0\nRevokedHostKeys {}/list", KNOWN, "is revoked"),
        ("h1", "Host h1\nProxyJump h0\nCheckHostIP yes", "* {rsa}*:{port} {host_key}", ""),
    ],
)
def test_host_keys_are_accepted_or_refused_exactly_as_by_openssh(
    site, host, settings, known, cause
):
    config = configured(site, settings, known)
    target = site.hosts[int(host[1])]
    logins = target.logins()

    said = refusal(SshAddress(host), config)

    assert not said.startswith(PASSES)
    assert cause in said and bool(said) == bool(cause), said
    assert target.logins() - logins == ssh_logs_in(host, config) == (not cause)


@pytest.mark.parametrize("setting", ["RevokedHostKeys {}/list", "HostKeyAlgorithms rsa-*"])
def test_a_host_key_that_ssh_config_forbids_is_refused_even_if_pinned_or_trusted_on_first_use(
    site, setting
):
    config = configured(site, setting, "")

    for trust in ({"host_key": site.host_key}, {"trust_first_key": True}):
        assert setting.split()[0] in refusal(SshAddress("h0", **trust), config)


def test_a_host_key_revoked_in_known_hosts_is_refused_even_if_pinned_or_trusted_on_first_use(site):
    config = configured(site, "", "@revoked * {host_key}")

    for trust in ({"host_key": site.host_key}, {"trust_first_key": True}):
        assert "@revoked" in refusal(SshAddress("h0", **trust), config)


@pytest.mark.parametrize("setting", ["", "KnownHostsCommand /bin/cat {}/known_hosts"])
def test_a_known_hosts_entry_does_not_override_a_pinned_host_key(site, setting):
    other = (site.folder / "ca.pub").read_text()

    said = refusal(SshAddress("h0", host_key=other), configured(site, setting, KNOWN))

    assert "is not the expected one" in said


def test_a_pinned_host_key_works_on_a_server_with_several_keys(site):
    address = SshAddress("h1", host_key=(site.folder / "rsa.pub").read_text())

    assert refusal(address, configured(site, "", "")) == ""


def test_a_host_key_trusted_on_first_use_is_remembered_but_not_written_to_known_hosts(site):
    dialer = Dialer(SshAddress("h2", trust_first_key=True), configured(site, "", ""), lambda: None)

    assert (said_by(dialer), said_by(dialer)) == ("", "")

    assert dialer.host_key().split() == site.host_key.split()[:2]
    assert site.known_hosts.read_text() == ""


def test_a_cluster_does_not_start_on_a_host_whose_ssh_host_key_is_revoked(site, start):
    config = configured(site, "RevokedHostKeys {}/list", KNOWN)

    with pytest.raises(
        StartFailed, match=r"h0: host key: its key SHA256:\S+ is revoked by .*; ask"
    ):
        start(workers(1), ["h0"], ssh_config=config)
