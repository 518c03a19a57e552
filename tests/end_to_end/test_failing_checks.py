"""A version that passes its first check, and then fails it, reaches only one real replica."""

import json
import signal

import pytest

from cluster_reconciler import NotReady, connect
from tests.kits.control.real_providers import provider
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.waiting import until

__all__ = ["provider"]

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]

# Version 2 passes its first check, and then only once the file `fixed` exists.
CHECK = (
    'test "$VERSION" = 1 || test -e fixed || mkdir checked 2>/dev/null'
    ' || { echo "broken, with $TOKEN"; exit 3; }'
)
TOKEN = "secret-of-the-service"


def write(user, provider, version, *, failures=10**6):
    (user.folder / "cluster.toml").write_text(
        f'name = "api"\n[groups.w]\ncount = 2\ncommand = "exec sleep 300"\nstop_time = "1s"\n'
        f'env = {{ VERSION = "{version}", TOKEN = "env:TOKEN" }}\nrestart_on = "same-machine"\n'
        f'ready = {{ command = {json.dumps(CHECK)}, every = "200ms", failures = {failures} }}\n'
        f'max_unavailable = 1\nmin_healthy_time = "1h"\n{provider}\n'
        + "slots = 2\n"
        * ("providers.ssh" in provider)
    )


def nodes(user):
    return {node["node"]: node for node in user.json("status")["nodes"]}


def is_held(user):
    return "w-0 must pass the `ready` check" in (nodes(user)["w-1"]["waits_for"] or "")


@pytest.fixture(autouse=True)
def token(monkeypatch):
    monkeypatch.setenv("TOKEN", TOKEN)


@pytest.mark.server
@pytest.mark.parametrize("provider", ["process", "ssh", "docker"], indirect=True)
def test_an_update_waits_at_the_first_replica_until_its_check_passes(user, provider):
    # Given a service, and an update whose first replica fails its check during the trial
    write(user, provider, 1)
    user("up -d")
    write(user, provider, 2)
    user("apply -y --no-wait")
    until(lambda: is_held(user), lambda: nodes(user))

    # When the reconciler is replaced
    user.kill()
    user("up -d --no-wait")

    # Then the update still waits, and the status names the check without the secret
    until(lambda: is_held(user), lambda: nodes(user))
    [warning] = user.json("status")["warnings"]
    assert "check of w-0 does not pass: `ready.command` exited with code 3: broken" in warning
    assert "the `ready` check of w-0 does not pass" in user("apply -y --timeout 0", 4)
    assert TOKEN not in user("status") + user("events")

    # When the check passes again
    user("exec w-0 -- touch fixed")

    # Then only the time remains to be waited for
    until(lambda: "w-0 must keep running" in nodes(user)["w-1"]["waits_for"], lambda: nodes(user))
    assert [node["restarts"] for node in nodes(user).values()] == [1, 0]
    assert not user.json("status")["warnings"]
    user("down")


@pytest.mark.parametrize("provider", ["process"], indirect=True)
def test_apply_names_the_failing_check_and_fails_once_that_restarts_the_replica(user, provider):
    # Given a version whose check keeps failing
    write(user, provider, 1, failures=5)
    user("up -d")
    write(user, provider, 2, failures=5)
    events = []

    # When it is applied
    with pytest.raises(NotReady, match=r"w-0.*its check failed 5 times"):
        connect(progress=events.append).apply("cluster.toml")

    # Then `apply` has said why it waits, and the other replica has kept the old version
    [warning] = (event for event in events if "stays on trial" in event.text)
    assert (warning.kind, warning.node) == ("warning", "w-0") and "code 3: broken" in warning.text
    assert nodes(user)["w-1"]["restarts"] == 0
    user("down")


@pytest.mark.server
def test_a_trial_cannot_end_while_the_host_does_not_answer(user, monkeypatch):
    monkeypatch.setenv("HOME", str(user.folder))
    monkeypatch.setenv("SSH_AUTH_SOCK", "")
    with Lab(user.folder / "lab", QUICK) as lab:
        # Given a replica on trial, whose check passes
        host, settings = lab.host(), 'hosts = ["h0"]\nssh_config = "lab/config"\nstate_dir = "~/n"'
        write(user, f'provider = "ssh"\n[providers.ssh]\n{settings}', 1)
        user("up -d")

        # When its host stops answering, then it is held
        host.sshd.send_signal(signal.SIGSTOP)
        host.hang_up()
        until(lambda: "its `ready` check (h0 does not answer)" in user("events"))
        assert not any("`ready` check" in warning for warning in user.json("status")["warnings"])

        # When the host answers again, then it is released
        host.sshd.send_signal(signal.SIGCONT)
        until(lambda: user("events").count("passes its `ready` check again") == 2)
        assert [node["restarts"] for node in nodes(user).values()] == [0, 0]
        user("down")
