"""`stop_signal` reaches the main process first and alone, whatever shells stand around it."""

from datetime import timedelta

import pytest

from cluster_reconciler import Group, ShapeFileError
from cluster_reconciler.executors.providers.digest import digest_of
from cluster_reconciler.executors.providers.process import Containment
from cluster_reconciler.messages import BootSpec, ReadyCheck
from tests.kits.process.process_kit import Ground
from tests.kits.process.servers import IN_ORDER, master_in, record_in
from tests.kits.waiting import NEVER, until

one_containment = pytest.mark.parametrize("containment", [Containment.SUBREAPER])


def started(ground, folder, command, **boot):
    boot = {"env": master_in(folder), "stop_time": NEVER, "ready": ReadyCheck(output="up"), **boot}
    node = ground.start(command, **boot)
    node.wait_joined()
    return node


@pytest.mark.process
def test_the_main_process_gets_the_stop_signal_and_others_get_sigterm_after_its_exit(
    ground, tmp_path
):
    command = 'cd / && $MASTER; echo "the next command" >>$RECORD'
    node = started(ground, tmp_path, command, stop_signal="SIGQUIT")

    ground.destroy(node)

    assert record_in(tmp_path) == [line.format("QUIT") for line in IN_ORDER]


@pytest.mark.process
@one_containment
@pytest.mark.parametrize("shell", ["sh", "bash"])
@pytest.mark.parametrize(
    "command",
    [
        "exec $MASTER",
        "sleep 1000 & $MASTER; true",
        "$MASTER & wait",
        "($MASTER; true) 2>&1 | tee $HERE/log",
        "trap 'echo left' EXIT; $MASTER 2>&1; true",
        "printf '%s\\n' '$MASTER' true >run.sh; bash run.sh; true",
    ],
)
def test_stop_signal_skips_wrapper_shells_and_reaches_the_main_process(
    ground, tmp_path, shell, command
):
    node = started(ground, tmp_path, command, stop_signal="int", shell=shell)

    ground.destroy(node)

    assert record_in(tmp_path) == [line.format("INT") for line in IN_ORDER]
    assert "tee" not in command or (tmp_path / "log").read_text() == "up\nsaved\n"


@pytest.mark.process
@one_containment
@pytest.mark.parametrize(
    ("run", "names", "sent"),
    [
        (None, "INT", "INT"),
        ("sh run.sh", "2 15", "INT"),
        ("bash run.sh", "SIGTERM SIGINT", "INT"),
        ("bash run.sh", "USR1 EXIT", "USR1"),
        (". ./run.sh", "QUIT", "QUIT"),
    ],
)
def test_stop_signal_goes_to_a_shell_that_traps_that_signal(ground, tmp_path, run, names, sent):
    script = f"trap 'echo trapped >>$RECORD; trap - EXIT; exit' {names}\n$MASTER & wait"
    (tmp_path / "run.sh").write_text(script)
    command = f"cd $HERE; {run}" if run else script
    node = started(ground, tmp_path, command, stop_signal=sent)

    ground.destroy(node)

    first, *others = record_in(tmp_path)
    assert (first, {line.split()[1] for line in others}) == ("trapped", {"SIGTERM"})


@pytest.mark.process
@one_containment
def test_without_a_stop_signal_every_process_of_the_node_gets_sigterm(ground, tmp_path):
    node = started(ground, tmp_path, "$MASTER; true")

    ground.destroy(node)

    assert sorted(record_in(tmp_path)) == ["helper SIGTERM", "master SIGTERM", "worker SIGTERM"]


@pytest.mark.process
@one_containment
def test_a_main_process_that_ignores_its_stop_signal_is_killed_when_the_grace_period_ends(
    ground, tmp_path
):
    boot = {"stop_signal": "WINCH", "stop_time": timedelta(seconds=0.1)}
    node = started(ground, tmp_path, "$MASTER; true", **boot)

    ground.destroy(node)

    assert (node.processes(), record_in(tmp_path)) == ([], [])
    assert any("killed 0.1 s after WINCH" in text for *_, text in node.lines)


@pytest.mark.process
def test_a_node_that_shuts_down_because_its_reconciler_is_gone_uses_the_configured_stop_signal(
    tmp_path,
):
    ground = Ground(tmp_path / "state", Containment.SUBREAPER, unattended=0.2)
    try:
        started(ground, tmp_path, "$MASTER; true", stop_signal="USR1")

        ground.provider.close()

        until(lambda: len(record_in(tmp_path)) == 3, "three signals")
        assert record_in(tmp_path) == [line.format("USR1") for line in IN_ORDER]
    finally:
        ground.close()


def test_stop_signal_spellings_are_normalized_to_the_same_name():
    names = ("SIGQUIT", "QUIT", "sigquit")

    boots = [Group("g", count=1, command="nginx", stop_signal=name).boot for name in names]

    assert {boot.stop_signal for boot in boots} == {"QUIT"}


@pytest.mark.parametrize("name", ["SIGFOO", "STOP", "9", "SIG", "QUIT; id", 3])
def test_an_invalid_stop_signal_is_rejected(name):
    with pytest.raises(ShapeFileError, match="stop_signal: expected"):
        Group("g", count=1, command="nginx", stop_signal=name)


@pytest.mark.parametrize("keys", [{"stop_signal": "INT"}, {"ready": {"http": "http://localhost"}}])
def test_a_stop_signal_or_an_http_readiness_check_changes_the_digest(keys):
    group = Group("g", count=1, command="nginx", **keys)

    assert digest_of(group.boot) != digest_of(BootSpec(start_swactor_command="nginx"))
