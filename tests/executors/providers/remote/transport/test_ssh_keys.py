"""A provider's key file may have any mode and whitespace.  A key that fails is named."""

import tempfile

import asyncssh
import pytest

from cluster_reconciler.executors.machines import SshAddress
from cluster_reconciler.executors.providers.common import key_pairs
from tests.kits.documents import blocks, shell
from tests.kits.ssh.configurations import lock
from tests.kits.ssh.logins import refusal

pytestmark = pytest.mark.server


def rewritten(change):
    return lambda key: key.write_bytes(change(key.read_bytes()))


def exported(form):
    return rewritten(lambda data: asyncssh.import_private_key(data).export_private_key(form))


def as_a_cloud(lab):
    """What the login says, with a key that no configuration names."""
    host = lab.hosts[0]
    lab.config.write_text("")
    address = SshAddress(host.address, host.port, None, str(lab.folder / "own"), lab.host_key)
    return refusal(address, str(lab.config))


@pytest.fixture
def own_key(lab):
    lab.host()
    return lab.key.rename(lab.folder / "own")


@pytest.mark.parametrize(
    "change",
    [
        lambda key: key.chmod(0o644),
        rewritten(bytes.strip),
        rewritten(lambda data: b"\n" + data.replace(b"\n", b"\r\n")),
    ],
    ids=["0644", "no newline", "CRLF"],
)
def test_ssh_login_works_with_an_unusually_formatted_key_file_and_leaves_the_file_unchanged(
    lab, own_key, change, tmp_path, monkeypatch
):
    change(own_key)
    before = own_key.read_bytes(), own_key.stat().st_mode
    (temporary := tmp_path / "tmp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(temporary))

    assert as_a_cloud(lab) == ""

    assert (own_key.read_bytes(), own_key.stat().st_mode) == before
    assert [*temporary.iterdir()] == []


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        (lambda key: key.unlink(), "cannot be loaded: it does not exist"),
        (rewritten(lambda data: data[:40] + data[90:].replace(b"\n", b"\r\n")), "cannot be loaded"),
        (lock, "has a passphrase"),
    ],
    ids=["missing", "damaged", "locked"],
)
def test_a_login_error_gives_the_path_of_an_ssh_key_that_is_missing_damaged_or_passphrase_protected(
    lab, own_key, change, cause
):
    change(own_key)

    said = as_a_cloud(lab)

    assert said.startswith(f"the key {own_key} {cause}") and "abandon" not in said


def test_a_key_that_an_earlier_release_generated_with_asyncssh_is_kept_and_logs_in(lab, own_key):
    generated = asyncssh.generate_private_key("ssh-ed25519")
    own_key.write_bytes(generated.export_private_key())
    (lab.folder / "key.pub").write_bytes(generated.export_public_key())

    key_pairs.ensure_private_key(own_key)

    assert key_pairs.public_key(own_key) == generated.export_public_key().decode().strip()
    assert as_a_cloud(lab) == ""


def test_a_der_key_is_refused_with_advice_and_logs_in_after_the_manuals_conversion(lab, own_key):
    exported("pkcs8-der")(own_key)
    page = "docs/reference/machines/ssh.md"
    [command] = [text for text in blocks(page, "console") if "asyncssh" in text]
    assert f"{page}#converting-a-key" in as_a_cloud(lab)

    old = own_key.rename(lab.folder / "old")
    shell(command.removeprefix("$ ").replace("NEW", str(own_key)).replace("OLD", str(old)))

    assert as_a_cloud(lab) == ""


def test_a_putty_key_is_refused_with_the_command_that_converts_it(lab, own_key):
    own_key.write_text("PuTTY-User-Key-File-3: ssh-ed25519\nEncryption: none\n")

    assert f"`puttygen {own_key} -O private-openssh -o NEW`" in as_a_cloud(lab)


def test_an_identity_file_that_openssh_cannot_read_gets_advice_to_convert_the_key(lab):
    lab.host()
    exported("pkcs8-der")(lab.key)

    said = refusal(SshAddress("h0"), str(lab.config))

    assert said.startswith(f"the key {lab.key} cannot be loaded") and "convert it" in said
