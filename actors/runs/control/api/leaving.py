"""Answers "what happens if I leave now?" for a run that does not need the user's computer."""

from collections.abc import Sequence

from cluster_reconciler.actors.runs.control.api.reports import Leaving, NodeView, SpendView
from cluster_reconciler.executors.support.text import join_first_few
from cluster_reconciler.messages.codes import WaitKind
from cluster_reconciler.messages.money import dollars


def managed_run_power_off_advice(
    keeper: str, nodes: Sequence[NodeView], obstacle: str = "", spend: SpendView | None = None
) -> Leaving:
    """Say whether the user may turn their computer off, if the reconciler runs elsewhere.

    `keeper` names what runs it, such as "the controller" or "Slurm".

    `obstacle` says why that reconciler does not run at present.  With an obstacle, or a node that
    can never start or is refused a machine, only the jobs that have begun or start by themselves
    are sure to finish.
    """
    if stuck := [node.node for node in nodes if node.wait_kind == WaitKind.NEVER_STARTS]:
        obstacle = obstacle or f"{join_first_few(stuck)} cannot start without a change"
    if refused := [node.node for node in nodes if node.needs_user]:
        obstacle = (
            obstacle or f"a machine is refused for {join_first_few(refused)}; `status` says why"
        )
    lines = [f"you can leave now: {keeper} keeps the run going"]
    if obstacle:
        lines = [f"too early to leave: {obstacle}"]
    if spend and spend.per_hour:
        rate = dollars(spend.per_hour)
        lines.append(f"machines bill {rate} per hour until their nodes end, or until `down`")
    jobs = [node for node in nodes if node.is_job and not node.result and node.state != "stopped"]
    return Leaving(
        "later" if obstacle else "now",
        tuple(lines),
        finish=tuple(job.node for job in jobs if not obstacle or _runs_without_reconciler(job)),
        wait=tuple(job.node for job in jobs if obstacle and not _runs_without_reconciler(job)),
    )


def _runs_without_reconciler(job: NodeView) -> bool:
    """Return whether the job is under way already, or will start without the reconciler's help."""
    will_start = job.starts_alone and job.wait_kind != WaitKind.NEVER_STARTS
    return will_start or job.state in {"running", "finishing"}
