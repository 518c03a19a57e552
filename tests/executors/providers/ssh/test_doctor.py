"""What `doctor` says about the slots and folders of SSH hosts."""

import pytest

from cluster_reconciler import load_shape
from cluster_reconciler.actors.runs.doctor.doctor import diagnose
from tests.kits.ssh.outage_kit import write_project

pytestmark = pytest.mark.server


JOB = {"count": 1, "command": "true", "restart": "never"}


@pytest.mark.parametrize(
    ("groups", "warnings"),
    [
        ({"a": JOB, "b": {**JOB, "after": ["a"]}}, 0),
        ({"a": {**JOB, "count": 5, "parallel": 1}}, 0),
        ({"a": JOB, "b": JOB}, 0),
        ({"a": JOB, "b": {**JOB, "restart": "always"}}, 1),
    ],
)
def test_doctor_command_warns_of_too_few_ssh_slots_for_services_but_not_for_queued_jobs(
    lab, tmp_path, groups, warnings
):
    lab.host()
    write_project(tmp_path, lab, groups)

    report = diagnose(load_shape(next(tmp_path.glob("cluster.*"))))

    findings = *report.findings, *report.providers[0].findings
    assert sum("slots" in one.advice for one in findings) == warnings


def test_doctor_warns_of_a_workdir_that_a_host_lacks(lab, tmp_path):
    lab.host()
    groups = {"a": {**JOB, "workdir": "."}, "b": {**JOB, "workdir": f"{tmp_path}/absent"}}
    write_project(tmp_path, lab, groups)

    report = diagnose(load_shape(next(tmp_path.glob("cluster.*"))))

    [found] = [one for one in report.providers[0].findings if one.topic.startswith("workdir")]
    assert found.topic == "workdir of b" and "use `copy`" in found.advice
