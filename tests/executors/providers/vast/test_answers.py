"""What each answer of Vast.ai means for a machine, above all one that we do not understand."""

import shutil
import subprocess
import sys
from contextlib import closing

import pytest
from msgspec.structs import replace

from cluster_reconciler import Cluster, ClusterShape, Group
from cluster_reconciler.executors.machines import OfferGone
from cluster_reconciler.executors.providers.remote.machines import logins
from cluster_reconciler.executors.providers.vast import VastProvider, start
from cluster_reconciler.executors.providers.vast.api import VastApi, resolve_api_key
from cluster_reconciler.executors.providers.vast.instances import InstanceConverter
from cluster_reconciler.messages import Disposition
from tests.kits.cli.shape_file_kit import told
from tests.kits.clouds.fake_vast import EXPIRED, KEY
from tests.kits.clouds.machines_kit import Told, attempt, spec
from tests.kits.clouds.vast_api_kit import (
    ANY,
    error_of,
    fake,
    file,
    machines_of,
    own_user,
    rent,
    running,
    vast,
)
from tests.kits.waiting import until

pytestmark = pytest.mark.slow

__all__ = ["fake", "own_user", "vast"]

SESSION = "the-key-of-a-session"


# -- two-factor login -----------------------------------------------------------------------------


@pytest.fixture
def save(tmp_path):
    """Writes a key as the program `vastai` does."""
    (folder := tmp_path / "config/vastai").mkdir(parents=True)
    return lambda kind, key: (folder / f"vast_{kind}_key").write_text(key)


def test_an_expired_vast_login_fails_list_and_destroy_and_suggests_a_permanent_key(fake, vast):
    rental = running(fake, vast)

    fake.expired = [KEY]

    for error in error_of(vast.destroy, str(rental.id)), error_of(vast.list, {}):
        assert error.error.needs_user and EXPIRED in str(error)
        assert "for a key that lasts" in str(error)
    assert fake.existing() == [rental]


def test_a_renewed_vast_two_factor_session_is_picked_up_without_a_restart(fake, save):
    save("api", KEY)
    save("tfa", SESSION)
    fake.sessions = [SESSION, "the-next-session"]
    vast = machines_of(fake)
    machine = rent(vast)
    assert SESSION in vast.account_keys()
    assert "for a key that lasts" in vast.diagnose([])[0].advice

    fake.expired = [SESSION]
    assert "`vastai tfa login`" in str(error_of(vast.destroy, machine))
    save("tfa", "the-next-session")

    assert vast.destroy(machine) and not fake.existing()


def test_a_saved_vast_api_key_takes_precedence_over_a_two_factor_session(monkeypatch, save):
    monkeypatch.delenv("VAST_API_KEY")
    save("tfa", SESSION)
    assert resolve_api_key(None) == SESSION

    save("api", KEY)

    assert resolve_api_key(None) == KEY


def test_a_saved_vast_two_factor_login_is_ignored_if_it_belongs_to_another_api_key(fake, save):
    save("api", KEY)
    vast, fake.sessions = machines_of(fake), [SESSION]

    save("api", "the-key-of-another-account")
    save("tfa", SESSION)

    for one in vast, machines_of(fake):
        assert "Two Factor" in str(error_of(one.list, {}))


# -- unknown answers ------------------------------------------------------------------------------

INSTANCE_KEY = "ab12" * 16
ODD = f"odd {KEY} {INSTANCE_KEY}"
REPLIES = [  # With the words to show, and whether it proves that nothing was done.
    (200, "", "the answer is empty", False),
    (200, {}, "the answer is empty", False),
    (200, "null", "null", False),
    (200, {"instance_api_key": "a-key"}, "instance_api_key", False),
    (200, {"success": False, "msg": ODD}, "odd", False),
    (200, {"instances": [{"id": 1}, {}], "offers": None, "msg": ODD}, "odd", False),
    (200, {"error": ODD, "instances": []}, "odd", False),
    (302, "", "HTTP 302", False),
    (400, {"error": "new_code", "msg": ODD}, "new_code: odd", True),
    (403, f"<html><h1>{ODD}</h1></html>", "odd", False),
    (404, "", "HTTP 404", False),
    (404, {"detail": ODD}, "odd", False),
    (404, {"error": "not_found", "msg": "User not found"}, "User not found", True),
    (404, {"msg": EXPIRED}, EXPIRED, True),
    (408, {"msg": ODD}, "odd", False),
    (500, {"msg": ODD}, "odd", False),
    (502, "Bad Gateway", "Bad Gateway", False),
]


@pytest.mark.parametrize("call", ["search", "create", "list", "destroy", "manage", "user", "logs"])
def test_an_unexpected_vast_response_raises_an_error_quoting_the_text_without_secrets(
    fake, vast, call
):
    machine = str(running(fake, vast).id)
    method, *arguments = {
        "search": (vast.offers, ANY), "create": (rent, vast), "list": (vast.list, {}),
        "destroy": (vast.destroy, machine), "manage": (vast.stop, machine),
        "user": (vast.credit,), "logs": (vast.boot_log, machine),
    }[call]  # fmt: skip

    for status, answer, words, is_no in REPLIES:
        fake.replies = {call: (status, answer)}

        error = error_of(method, *arguments)

        assert words in str(error), (status, answer)
        assert not any(key in str(error) for key in (KEY, INSTANCE_KEY, "a-key"))
        if call == "create" and not is_no:
            assert error.error.disposition is Disposition.AMBIGUOUS
            assert not isinstance(error, OfferGone)


@pytest.mark.process
@pytest.mark.parametrize("client", ["curl", "wget", "python"])
def test_vast_self_destruct_command_fails_unless_the_api_confirms_success(
    fake, vast, tmp_path, client
):
    # given an image that has only this client
    if not (program := sys.executable if client == "python" else shutil.which(client)):
        pytest.skip(f"{client} is not installed")
    (folder := tmp_path / "bin").mkdir()
    (folder / client).symlink_to(program)
    rental = running(fake, vast)
    env = {"PATH": str(folder), "CONTAINER_ID": str(rental.id), "CONTAINER_API_KEY": rental.key}

    def tried():
        command = ["/bin/sh", "-c", start.self_destruct_command(fake.url)]
        return subprocess.run(command, env=env, capture_output=True, text=True, check=False)

    for answer in {"success": False, "msg": "odd", "retry": True}, "odd":
        fake.replies = {"destroy": (200, answer)}
        refused = tried()
        assert refused.returncode and "odd" in refused.stderr.splitlines()[-1]
    fake.replies = {}

    assert (tried().returncode, fake.existing()) == (0, [])


def test_attaching_the_ssh_key_is_retried_after_each_unexpected_vast_response(fake, vast):
    rental = running(fake, vast)
    vast.schedule_key_attach(str(rental.id))

    for status, answer, *_ in REPLIES:
        fake.replies = {"attach": (status, answer)}
        vast.list({})

    assert len(fake.calls("attach")) == len(REPLIES)


@pytest.mark.parametrize(
    ("reply", "tries"),
    [
        ((200, {"success": False, "msg": "The instance has this key already"}), 1),
        ((400, {"error": "invalid_args", "msg": "The instance has this key already"}), 1),
        ((503, {"msg": "The server is already busy"}), 2),
    ],
)
def test_adding_the_ssh_key_to_a_vast_machine_is_retried_on_a_server_error_but_not_if_already_added(
    fake, vast, reply, tries
):
    vast.schedule_key_attach(str(running(fake, vast).id))
    fake.replies = {"attach": reply}

    vast.list({})
    vast.list({})

    assert len(fake.calls("attach")) == tries


@pytest.mark.process
def test_a_warning_is_shown_for_as_long_as_vast_refuses_to_add_the_ssh_key_to_a_machine(fake):
    with closing(VastProvider(**fake.settings())) as provider:
        provider.send_notices_to(heard := Told())
        lease = provider.create_lease(attempt(0), replace(spec(), shape=ANY)).lease
        fake.replies = {"attach": (403, {"error": "no_rights", "msg": "odd"})}

        provider.expect(attempt(0), None, lease.lease_id)
        provider.list_leases(1)

        assert "no_rights: odd" in str(heard.warnings)
        fake.replies = {}
        provider.list_leases(1)
        assert not any(heard.warnings.values())


def test_a_vast_rate_limit_error_quotes_the_server_message_without_secrets(fake, vast):
    fake.replies = {"destroy": (429, {"msg": ODD})}

    assert "(odd *** ***)" in str(error_of(vast.destroy, "1"))


@pytest.mark.process
@pytest.mark.parametrize("relabel", [lambda _: None, lambda _: "best", lambda old: f"{old} keep"])
@pytest.mark.parametrize("is_takeover", [False, True])
def test_a_vast_machine_is_still_matched_to_its_node_after_someone_changes_its_label(
    fake, relabel, is_takeover
):
    node = replace(spec(), shape=ANY)
    with closing(VastProvider(**fake.settings())) as first:
        lease = first.create_lease(attempt(0), node).lease
        [rental] = fake.existing()

        rental.label = relabel(rental.label)

        with closing(VastProvider(**fake.settings())) as second:
            second.expect(attempt(0), node, lease.lease_id)
            [listed] = (second if is_takeover else first).list_leases(1)
    assert (listed.identity, listed.lease.lease_id) == (attempt(0), lease.lease_id)


def test_vast_destroy_succeeds_for_a_missing_instance_despite_an_unknown_error_code(fake, vast):
    fake.replies = {"destroy": (404, {"error": "invalid_id"})}

    assert vast.destroy("1")


# -- images ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("message", "has_login", "has_run", "is_replaced"),
    [
        ("pull access denied for a", False, False, False),
        ("pull access denied for a", False, True, True),
        ("unauthorized: incorrect username or password", True, False, False),
        ("unauthorized: incorrect username or password", False, False, True),
        ("OCI runtime create failed: permission denied: unknown", True, False, True),
    ],
)
def test_vast_image_errors_are_attributed_to_either_the_image_or_the_host(
    message, has_login, has_run, is_replaced
):
    instances, row = (
        InstanceConverter("key", 600, 60, has_login=has_login),
        {"id": 1, "image_uuid": "a"},
    )
    instances.to_machines([{**row, "id": 2, "actual_status": "running"}] * has_run)

    [machine] = instances.to_machines([{**row, "actual_status": "loading", "status_msg": message}])

    assert instances.wrong_images == (set() if is_replaced else {machine.id})
    assert message in machine.cause


def test_the_registry_password_is_hidden_in_api_and_validation_errors(fake):
    fake.replies = {"user": (400, {"error": "wrong password t0ken"})}
    api = VastApi(fake.url, KEY, "-u me -p t0ken ghcr.io")

    error = error_of(lambda: api.ask("GET", "/api/v0/users/current/", penalty=0))
    refusal = "".join(told(file("").replace("\n", "\nimage_login = '-u me -p t0ken'\n", 1)))

    assert "wrong password ***" in str(error)
    assert "in plain text" in refusal and "t0ken" not in refusal


@pytest.mark.process
@pytest.mark.parametrize(
    ("line", "then", "is_fatal"),
    [
        ("/run/sshd must be owned by root and not group or world-writable.", "", True),
        ("sshd: no hostkeys available -- exiting.", "Server listening on 0.0.0.0 port 22.", False),
        ("apt", "", False),
    ],
)
def test_status_shows_the_boot_log_of_a_vast_machine_when_the_ssh_login_fails(
    fake, monkeypatch, line, then, is_fatal
):
    monkeypatch.setattr(logins, "LOG_S", 0.05)
    fake.log = f"{line}\n{then}"
    shape = ClusterShape(groups=(Group("w", provider="vast", command="true", shape=ANY),))

    with Cluster.start(shape, providers=[VastProvider(**fake.settings())]) as cluster:
        until(lambda: line in str(cluster.status().nodes), "the cause shows")
        if is_fatal:
            until(lambda: not fake.existing(), "the machine is given back")

        assert (len(fake.rentals), len(fake.existing())) == (1, not is_fatal)
        assert ("sshd does not start" in str(cluster.status().nodes)) == is_fatal
