"""`restart --reconciler` replaces a background reconciler, or else leaves it running."""

import os
import signal
from pathlib import Path

import pytest

from cluster_reconciler import Cluster
from cluster_reconciler.actors.runs.control.client import connection
from cluster_reconciler.actors.runs.control.client.selection import find_run
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.start import replacement
from tests.kits.control.customer import shop
from tests.kits.waiting import until

__all__ = ["shop"]
pytestmark = pytest.mark.process

SWEEP = """
name = "job"
budget.total = 50
[groups.t]
matrix.x = [0, 1, 2]
provider = [{ name = "process", parallel = 1 }]
command = "echo $x >>FOLDER/starts; until [ $x = 0 -o -e FOLDER/go ]; do sleep 0.1; done"
restart = "never"
"""
SHOP = """
[providers.shop]
kind = "shop_kind:Shop"
folder = "FOLDER/shop"
state_dir = "FOLDER/shop/nodes"
"""


def pid():
    return find_run("job").pid()


def starts():
    return Path("starts").read_text().split() if Path("starts").exists() else []


def test_a_sweep_gets_a_provider_with_a_new_table_after_consent_and_repeats_no_job(user, shop):
    # given a sweep with a finished, a running and a waiting task
    sweep = SWEEP.replace("FOLDER", str(user.folder))
    Path("cluster.toml").write_text(sweep)
    user("up -d")
    until(lambda: starts() == ["0", "1"])
    old = pid()

    # when its list gets a provider that the reconciler lacks
    table = SHOP.replace("FOLDER", str(user.folder))
    Path("cluster.toml").write_text(
        sweep.replace("1 }]", '1 }, { name = "shop", parallel = 1 }]') + table
    )
    assert "`restart --reconciler`" in user("apply -y", 2)

    # then a declined quote changes nothing
    code, shown = shop.asked("restart --reconciler", "n")
    assert (code, pid(), shop.orders) == (2, old, 0)
    assert "$0.50 per hour" in shown

    # and one consent is enough, while a `wait` goes on
    waiting = shop.command("wait")
    assert shop.asked("restart --reconciler", "y")[0] == 0
    until(lambda: len(starts()) == 3)
    assert pid() not in {old, None}
    Path("go").touch()
    assert waiting.wait() == 0
    assert (starts(), shop.orders) == (["0", "1", "2"], 1)


def test_the_options_last_from_any_folder_but_resume_is_not_applied_again(user, monkeypatch):
    command = f"echo up; echo x >>{user.folder}/starts; exit 1"
    user.write(count=1, command=command, more='restart = "never"')
    user("up -d --no-wait --resume --keep --unattended 7m --trace t.jsonl --provider process")
    user("wait", 5)
    (user.folder / "elsewhere").mkdir()
    monkeypatch.chdir("elsewhere")

    for line in "restart --reconciler -r job", "restart job --reconciler":
        old = pid()
        run = user.json(f"{line} --no-wait")["run"]
        assert run["pid"] == pid() != old

    user("wait job", 5)
    record = find_run("job").record()
    assert (record.keep, record.unattended, record.default_provider) == (True, 420, "process")
    assert (user.folder / "starts").read_text() == "x\n"
    assert len([*user.folder.glob("t.jsonl*")]) == 3


def test_each_refusal_leaves_the_reconciler_and_its_nodes_running(user, monkeypatch):
    secret = 'env.TOKEN = "env:TOKEN"'
    monkeypatch.setenv("TOKEN", "a-very-private-word")
    user.write(more=secret)
    user("up -d")
    before = pid(), user.commands(2)

    assert "leave out w-0" in user("restart --reconciler w-0", 2)
    assert "cannot be combined" in user.json("restart --reconciler --failed", 2)["error"]
    for edit, cause in (
        ({"more": "nonsense = 1"}, "nonsense"),
        ({"more": secret, "word": "b"}, "would restart or remove w-0"),
        ({"more": secret, "count": 1}, "would restart or remove w-1"),
        ({"more": secret, "top": 'name = "other"'}, "cannot change its name"),
    ):
        user.write(**edit)
        assert cause in user("restart --reconciler -r job", 2)
    user.write(more=secret)
    monkeypatch.delenv("TOKEN")
    assert "TOKEN" in user("restart --reconciler", 2)

    os.kill(pid(), signal.SIGSTOP)
    monkeypatch.setattr(connection, "HELLO_TIMEOUT_S", 0.2)
    assert "may be paused" in user("restart --reconciler", 1)
    os.kill(pid(), signal.SIGCONT)
    assert (pid(), user.commands(2)) == before


def test_only_one_of_two_restarts_replaces_the_reconciler(user):
    user("up -d")
    before = user.commands(2)
    late = replacement.ReconcilerReplacement(connection.Connection(find_run(None), None))
    user("restart --reconciler")
    new = pid()

    with pytest.raises(RequestRefused, match="another command has just restarted"):
        late.swap_reconciler(None, print)

    assert (pid(), user.commands(2)) == (new, before)


def test_a_start_that_fails_after_the_old_reconciler_has_ended_names_the_way_out(user):
    user("up -d --trace t.jsonl")
    before = user.commands(2)
    os.remove("t.jsonl")
    Path("t.jsonl").write_text("no trace")

    said = user("restart --reconciler", 1)

    assert "the old reconciler has ended, and the new one did not start" in said
    assert f"`up -d --trace={user.folder}/t.jsonl {user.folder}/cluster.toml`" in said
    assert "takes over" in user("restart --reconciler", 1)
    user("up -d")
    assert user.commands(2) == before


@pytest.mark.parametrize(
    ("line", "cause"), [("up", "without -d"), ("up --service", "its service manager")]
)
def test_a_reconciler_that_is_not_detached_is_refused(user, shop, line, cause):
    user.write()
    command = shop.command(line)
    user.commands(2)

    assert cause in user("restart --reconciler", 2)
    assert pid() == command.process.pid


def test_a_run_with_only_idle_machines_is_refused_and_keeps_them(user, shop):
    shop.write('command = "true"\nrestart = "never"\nreuse = true\nidle_timeout = "5m"', count=1)
    user("up -d -y")
    user("wait")

    assert "would end the idle machines" in user("restart --reconciler", 2)
    assert shop.machines == 1


def test_the_reconciler_of_a_program_is_refused(user):
    with Cluster.from_file("cluster.toml", serve=True):
        assert "Python program" in user("restart --reconciler", 2)


HALF_A_PLUG_IN = """
from cluster_reconciler.executors.providers.process.provider import ProcessProvider

class Half(ProcessProvider):
    expect = None

    def __init__(self, unattended):
        super().__init__(unattended=unattended)
"""
ON_HALF_A_PLUG_IN = """
name = "job"
unattended = "1m"
providers.half.kind = "half:Half"
[groups.w]
provider = "half"
command = "sleep 60"
"""


def test_a_plug_in_without_expect_gets_a_warning_and_the_json_says_why_its_machine_is_replaced(
    user,
):
    Path("half.py").write_text(HALF_A_PLUG_IN)
    Path("cluster.toml").write_text(ON_HALF_A_PLUG_IN)
    user("validate --strict")
    assert "provider half lacks `expect`" in user("up -d")

    user.kill()
    user("up -d")

    assert user.json("status")["found_reasons"] == {"w-0": "no_takeover"}
