"""What `apply` says about a new version that crashes, and about variables that it cannot pass."""

import re

import pytest

from cluster_reconciler import NotReady, connect
from tests.kits.log_kit import logged

pytestmark = pytest.mark.process

CRASHES = "echo up; until test -e {folder}/crash; do sleep 0.05; done; exit 3"


def test_apply_fails_when_the_only_node_crashes_within_min_healthy_time(user):
    keys = 'min_healthy_time = "1h"\nmax_unavailable = 1\nrestart_on = "same-machine"'
    user.write(count=1, more=keys)
    user("up -d")
    user.write(count=1, command=CRASHES.format(folder=user.folder), more=keys)

    def crash_once_all_nodes_run(event):
        if event.text == "waiting for the trial of w-0":
            (user.folder / "crash").touch()

    with pytest.raises(NotReady, match=r"w-0 failed during its trial: .*code 3"):
        connect(progress=crash_once_all_nodes_run).apply("cluster.toml")


def test_an_edit_of_min_healthy_time_restarts_nothing_and_ends_the_wait_of_apply(user):
    user("up -d")
    before = user.commands(2)

    user.write(more='min_healthy_time = "1h"')
    assert "the trial of w-0, w-1" in user("apply -y --timeout 0", 4)
    assert "the end of its trial" in user("status")
    user.write(more='min_healthy_time = "10ms"')
    user("apply -y")

    assert user.commands(2) == before


def test_apply_names_variables_with_another_value_and_its_advice_passes_them(user, monkeypatch):
    variables = 'env.M = "plain-env:MODEL"\nenv.T = "env:TOKEN"\nenv.H = "plain-env:HOME"'
    user.write(count=1, command="echo up $M ${#T}; exec sleep 300", more=variables)
    monkeypatch.setenv("MODEL", "small")
    monkeypatch.setenv("TOKEN", "first-secret")
    user("up -d")
    assert "different value" not in user("apply")
    monkeypatch.delenv("MODEL")
    assert "different value" not in user("apply")

    monkeypatch.setenv("MODEL", "large")
    monkeypatch.setenv("TOKEN", "second-secret")
    said = user("apply --dry-run") + user("apply --dry-run --json")
    with logged("WARNING") as lines:
        connect().apply("cluster.toml", restart=False)

    notice = "the run has a different value of $TOKEN than this shell"
    assert notice in said and notice in "".join(lines)
    stored = b"".join(file.read_bytes() for file in user.folder.rglob("*") if file.is_file())
    assert not re.search("(first|second)-secret", said + stored.decode(errors="replace"))
    assert "`restart --reconciler -r job`" in said and "`restart -r job w`" in said

    user("restart --reconciler -r job")
    user("restart -r job w")

    assert f"up small {len('second-secret')}" in user("logs w-0")
    user("apply --yes")
    assert "up large" in user("logs w-0")
    assert "different value" not in user("apply --dry-run")


def test_a_stalled_code_update_is_not_advised_again_and_a_lower_count_warns(user):
    # given a code update that has stalled after w-0
    script = user.folder / "code" / "serve.sh"
    script.parent.mkdir()
    script.write_text("echo up; exec sleep 300")
    keys = 'copy = "code"\nmax_unavailable = 1\nrestart_on = "same-machine"'
    user.write(command="sh serve.sh", more=keys)
    user("up -d")
    script.write_text("exit 3")
    assert "rolls that out" in user("status")
    user("apply -y", 4)

    # then
    assert "rolls that out" not in user("status")
    advice = "undo the change first, and use `scale w=1 --remove w-0`"
    user.write(count=1, command="sh serve.sh", more=keys)
    assert advice in user("apply --dry-run")
    assert advice in user("scale w=1 --no-wait")
