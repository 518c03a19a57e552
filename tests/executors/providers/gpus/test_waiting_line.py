"""Whose turn it is, and what a wait says.  The ledger is real, and nvidia-smi is a function."""

from contextlib import ExitStack, closing

import pytest

from cluster_reconciler import Group, ProcessProvider
from cluster_reconciler.executors.node.gpus import ledger
from cluster_reconciler.executors.providers.gpus import sites, waiting_line
from cluster_reconciler.executors.providers.gpus.choice import GpuRequirement, describe_shortage
from tests.kits.gpus.queue import Run


@pytest.fixture
def programs(monkeypatch):
    """The rows of those that compute on the four devices."""
    rows = [f"GPU-{n}, {n}, 81920, 4, Disabled, Default, [N/A], NVIDIA A100" for n in range(4)]
    found = []
    monkeypatch.setattr(
        ledger,
        "run_nvidia_smi_locally",
        lambda query: "\n".join(found if "apps" in query else rows),
    )
    return found


@pytest.fixture
def run(bench, programs, monkeypatch):
    monkeypatch.setattr(waiting_line, "RESERVE_AFTER_S", -1)
    monkeypatch.setattr(sites, "USABLE_S", 0)

    def made(name, **keys):
        provider = stack.enter_context(closing(ProcessProvider(bench.folder / name, run_name=name)))
        keys = {"count": 9, "command": "true", "gpu": 1, "restart": "never", **keys}
        return Run(provider, Group("w", **keys))

    with ExitStack() as stack:
        yield made


def finish(run, index):
    """End a task for good.  The run still needs its other tasks, so they keep their GPUs."""
    needs_slot = run.needs_slot
    run.needs_slot = lambda node, provider: node != f"w-{index}" and needs_slot(node, provider)
    run.end(index)


@pytest.mark.parametrize("keys", [{"gpu": 3, "count": 1}, {"count": 3, "together": True}])
def test_freed_gpus_are_held_for_a_waiting_multi_gpu_request_instead_of_going_to_later_small_jobs(
    run, keys
):
    small, large = run("small"), run("large", **keys)
    members = range(keys["count"])
    assert [small.ask(0), small.ask(1), small.ask(2)] == ["0", "1", "2"]
    assert all("3 free GPUs" in large.ask(index) for index in members)

    assert "GPU 3: kept for group w of run large, which has waited longer" in small.ask(3)
    finish(small, 1)
    finish(small, 2)
    assert "kept for" in small.ask(3)
    assert ",".join(large.ask(index) for index in members) == "1,2,3"
    finish(small, 0)
    assert small.ask(3) == "0"


def test_a_node_waiting_for_gpus_that_may_never_be_freed_does_not_block_smaller_requests(
    run, programs
):
    programs.append("GPU-0, 7, 9000, python")
    service, large = run("service", restart="always"), run("large", gpu=3)

    assert service.ask() == "1"
    assert "3 free GPUs" in large.ask()
    assert run("small").ask() == "2"


def test_a_node_whose_address_other_nodes_need_gets_a_gpu_ahead_of_earlier_requests(run):
    assert run("holder").ask() == "0"
    assert "4 free GPUs" in run("large", gpu=4).ask()
    named = run("named")
    named.groups = lambda: [named.group, Group("c", command="true", env={"AT": "address:w-0"})]

    assert "kept for" in run("small").ask()
    assert named.ask() == "1"


def test_of_two_large_gpu_requests_the_earlier_is_served_first(run):
    small, early, late = run("small"), run("early", gpu=4), run("late", gpu=4)
    assert small.ask() == "0"
    assert all("4 free GPUs" in one.ask() for one in (early, late, early, late))

    finish(small, 0)

    assert "kept for group w of run early" in late.ask()
    assert early.ask() == "0,1,2,3"


def test_a_group_that_may_share_gpus_with_other_programs_gets_a_busy_gpu_only_when_none_is_free(
    run, programs
):
    programs.append("GPU-0, 7, 9000, python")
    assert run("other", gpu=2).ask() == "1,2"
    sharing = run("sharing", ignore_gpu_use=True)

    assert [sharing.ask(0), sharing.ask(1)] == ["3", "0"]
    assert sharing.ask(2).startswith("1 free GPU (")


@pytest.mark.usefixtures("bench", "programs")
def test_the_gpu_shortage_message_says_how_many_gpus_are_needed_and_which_gpu_host_is_drained():
    survey, requirement = ledger.GpuLedger().survey(), GpuRequirement("A100", "A100", 1, None)
    surveys = {"h1": {**survey, "devices": []}, "h2": survey}
    barred = {name: f"{name} is drained" for name in surveys}

    assert describe_shortage(requirement, 1, surveys, barred) == "1 free A100 GPU (h2 is drained)"
    assert describe_shortage(requirement, 3, surveys) == (
        "3 free A100 GPUs for its gang, 1 for each member on hosts with free slots"
    )
