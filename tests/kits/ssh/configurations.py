"""SSH configurations, each with a real sshd.  A case prepares a lab whose last host is tried."""

import getpass
import os
import subprocess
import tempfile
from contextlib import closing
from typing import NamedTuple
from unittest.mock import patch

from cluster_reconciler import SshProvider
from tests.kits.ports import free_port
from tests.kits.ssh import kerberos
from tests.kits.ssh.agents import agent_with
from tests.kits.ssh.hosts import new_key, run
from tests.kits.waiting import DEADLINE_S

SECOND_FACTOR = "AuthenticationMethods publickey,publickey"


class Case(NamedTuple):
    name: str
    prepare: object
    refusal: str = ""
    """A part of our message.  Empty: we log in."""
    is_stricter: bool = False
    """`ssh` logs in all the same."""


def verdicts(lab, case):
    """Whether `ssh HOST true` works, and our message.  Ours comes first: `ssh` may add a key."""
    case.prepare(lab)
    host = lab.hosts[-1].name
    with closing(SshProvider([host], ssh_config=lab.config)) as provider:
        [ours] = (one for one in provider.diagnose(()) if one.topic == f"host {host}")
    done = subprocess.run(
        ["ssh", "-F", lab.config, host, "true"], input=b"", capture_output=True, timeout=DEADLINE_S,
        check=False, start_new_session=True, env={**os.environ, "SSH_ASKPASS_REQUIRE": "never"},
    )  # fmt: skip
    return done.returncode == 0, "" if ours.level == "ok" else f"{ours.text}; {ours.advice}"


def plain(client="", server="", known=None, hosts=1):
    """In the texts, {at} is the lab's folder, {key} the hosts' key and {other} another one."""

    def prepare(lab):
        words = {"at": lab.folder, "key": lab.host_key, "other": new_key(lab.folder / "other")}
        for _ in range(hosts):
            lab.host(server.format(**words))
        lab.configure_first(client.format(**words, port=free_port()))
        if known is not None:
            lab.known_hosts.write_text(known.format(**words))

    return prepare


def with_agent(lab, key):
    agent = lab.enter_context(agent_with(key))
    lab.enter_context(patch.dict(os.environ, SSH_AUTH_SOCK=agent.path))


def lock(key):
    run("ssh-keygen", "-p", "-a", "1", "-N", "a passphrase", "-f", key)


def locked_key(lab):
    lab.host()
    lock(lab.key)


def key_in_agent(lab):
    with_agent(lab, lab.key)
    locked_key(lab)


def certificate(validity):
    def prepare(lab):
        new_key(ca := lab.folder / "ca")
        with_agent(lab, lab.key)  # Before there is a certificate, which ssh-add would load too.
        lock(lab.key)
        run("ssh-keygen", "-s", ca, "-Ime", "-n", getpass.getuser(), "-V", validity, lab.key)
        lab.host(f"AuthorizedKeysFile none\nTrustedUserCAKeys {ca}.pub")

    return prepare


def host_certificate(lab):
    authority = new_key(ca := lab.folder / "ca")
    run("ssh-keygen", "-s", ca, "-hIh0", "-n127.0.0.1", lab.folder / "host_key.pub")
    lab.host(f"HostCertificate {lab.folder}/host_key-cert.pub")
    lab.known_hosts.write_text(f"@cert-authority * {authority}")


def files_by_alias(lab):
    plain("HostKeyAlias gpu\nUserKnownHostsFile {at}/%k.keys", known="")(lab)
    (lab.folder / "gpu.keys").write_text(f"gpu {lab.host_key}")


def open_key(lab):
    lab.host()
    lab.key.chmod(0o644)


def key_without_newline(lab):
    lab.host()
    lab.key.write_text(lab.key.read_text().strip())


def jump_alias(proxy_jump, alias):
    def prepare(lab):
        jump, _ = lab.host(), lab.host()
        lab.configure(f"ProxyJump {proxy_jump}\nHost {alias}\nHostName 127.0.0.1\nPort {jump.port}")

    return prepare


def dialog_on_jump_host(lab):
    lab.pam_host("pam_permit.so")
    lab.host()
    lab.configure("ProxyJump h0")


def second_factor(lab, settings=""):
    """A second key that no configuration names stands for a code that a person types."""
    both = (lab.folder / "key.pub").read_text() + new_key(lab.folder / "code")
    (lab.folder / "both").write_text(both)
    short = lab.enter_context(tempfile.TemporaryDirectory(dir="/tmp"))
    lab.configure_first(f"ControlMaster auto\nControlPath {short}/%C")
    return lab.host(f"{SECOND_FACTOR}\nAuthorizedKeysFile {lab.folder}/both\n{settings}")


def open_master(lab):
    return lab.master(second_factor(lab), "-i", lab.folder / "code")


def master_of_jump_host(lab):
    open_master(lab)
    lab.host()
    lab.configure("ProxyJump h0")


def dead_master(lab):
    short = lab.enter_context(tempfile.TemporaryDirectory(dir="/tmp"))
    lab.configure_first(f"ControlPath {short}/master")
    master = lab.master(lab.host())
    master.kill()
    master.wait()


def in_realm(*, has_ticket):
    def prepare(lab):
        lab.enter_context(kerberos.realm(lab.folder / "realm", has_ticket=has_ticket))
        client = "GSSAPIAuthentication yes\nGSSAPIServerIdentity localhost"
        server = "GSSAPIAuthentication yes\nGSSAPIStrictAcceptorCheck no\nPubkeyAuthentication no"
        plain(client, server)(lab)

    return prepare


SNTRUP = "KexAlgorithms sntrup761x25519-sha512@openssh.com"
FOR_SESSIONS = "RequestTTY force\nLogLevel QUIET\nLocalForward 127.0.0.1:{port} 127.0.0.1:{port}"
ASKS = "pam_exec.so expose_authtok /bin/false"
JUMP = "Host h1\nProxyJump h0"
CASES = [
    Case("a key and a known host", plain()),
    Case("a key with a passphrase, in the agent", key_in_agent),
    Case("a key with a passphrase, no agent", locked_key, "`ssh-add`"),
    Case("a key that others can read", open_key, "chmod 600"),
    Case("a key without its last newline", key_without_newline, "has no newline"),
    Case("a key in the agent, its certificate on disk", certificate("+1h")),
    Case("the same, expired", certificate("-2h:-1h"), "no key is accepted"),
    Case("passwords only", plain("", "PasswordAuthentication yes\nPubkeyAuthentication no"),
         "the host asks for password"),
    Case("a second factor", second_factor, "-MNf"),
    Case("a second factor, an open ControlMaster", open_master),
    Case("the same on a jump host", master_of_jump_host),
    Case("the socket of a dead ControlMaster", dead_master),
    *[
        Case("keyboard-interactive, with no question", lambda lab: lab.pam_host("pam_permit.so")),
        Case("the same on a jump host", dialog_on_jump_host),
        Case("keyboard-interactive, with a question", lambda lab: lab.pam_host(ASKS), "-MNf"),
    ] * (os.getuid() == 0),
    Case("MaxSessions 0", plain("", "MaxSessions 0"), "accepts the login, but starts no command"),
    Case("an unknown host key", plain(known=""), "is not in known_hosts"),
    Case("a changed host key", plain(known="* {other}"), "differs from the one in known_hosts"),
    Case("RevokedHostKeys lists the host's key", plain("RevokedHostKeys {at}/host_key.pub"),
         "is revoked by RevokedHostKeys"),
    Case("HostKeyAlgorithms excludes it", plain("HostKeyAlgorithms rsa-sha2-512"),
         "HostKeyAlgorithms excludes"),
    Case("a host certificate", host_certificate),
    Case("a known key beside an unrelated CA", plain(known="* {key}@cert-authority * {other}")),
    Case("KnownHostsCommand", plain("KnownHostsCommand /bin/echo %H {key}", known="")),
    Case("%k in UserKnownHostsFile", files_by_alias),
    Case("only sntrup761", plain("", SNTRUP)),
    Case("no common cipher", plain("Ciphers aes128-ctr", "Ciphers aes256-ctr"), "no matching cipher"),
    Case("ProxyJump", plain(JUMP, hosts=2)),
    Case("ProxyJump over two hosts", plain("Host h2\nProxyJump h0,h1", hosts=3)),
    Case("ProxyJump with %r, %n, %h and %p", jump_alias("%r@%n-%h-%p", "h1-127.0.0.1-*")),
    Case("ProxyJump to an alias with = in it", jump_alias("lab=gw", "lab=gw")),
    Case("ProxyJump beside ProxyUseFdpass", plain(f"ProxyUseFdpass yes\n{JUMP}", hosts=2)),
    Case("ProxyJump, forwarding forbidden", plain(JUMP, "AllowTcpForwarding no", hosts=2),
         "through h0: the jump host forbids it"),
    Case("ProxyCommand", plain("Host h1\nProxyCommand ssh -F {at}/config -W %h:%p h0", hosts=2)),
    Case("Match exec", plain('Match exec "test %n = h0"\nUser nobody-here'), "for nobody-here"),
    Case("IgnoreUnknown", plain("IgnoreUnknown UseKeychain\nUseKeychain yes")),
    Case("a mistyped option", plain("HostNmae gpu"), "Bad configuration option: hostnmae"),
    Case("RequestTTY, LogLevel and a forward", plain(FOR_SESSIONS)),
    Case("StrictHostKeyChecking no, an unknown key", plain("StrictHostKeyChecking no", known=""),
         "is not in known_hosts", is_stricter=True),
    Case("the same on a jump host only", plain(f"StrictHostKeyChecking no\n{JUMP}\nHostKeyAlias a",
         known="a {key}", hosts=2), "jump host h0: its key is not in", is_stricter=True),
    *[
        Case("Kerberos", in_realm(has_ticket=True)),
        Case("Kerberos without a ticket", in_realm(has_ticket=False), "kinit"),
    ] * kerberos.IS_INSTALLED,
]  # fmt: skip
