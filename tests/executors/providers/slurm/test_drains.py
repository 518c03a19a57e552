"""Which drain explains a cancelled job.  No cluster runs."""

import pytest

from cluster_reconciler.executors.providers.slurm.drains import describe_drains, may_be_drained
from cluster_reconciler.executors.providers.slurm.jobs import BLANK

JOB = BLANK._replace(id="7", state="CANCELLED", host="n1", start="1000", end="2000")


@pytest.mark.parametrize(
    ("drain", "cause"),
    [
        ("n2|2000|GPU 3 | lost", "Slurm ended it and drained the host n2: GPU 3 | lost"),
        ("n3|2000|Prolog error", ""),
        ("n1|1500|maintenance", ""),
        ("n1|2500|Prolog error", ""),
        ("n1|Unknown|none", ""),
    ],
    ids=["its second host", "another host", "long before", "long after", "no drain"],
)
def test_only_a_drain_of_its_own_hosts_at_its_end_explains_a_job(drain, cause):
    def output(program, *_):
        return f"drain|{drain}\n" if program == "sinfo" else "n1\nn2\n"

    assert describe_drains(output, [JOB]) == {"7": cause}


@pytest.mark.parametrize(
    ("change", "is_asked"),
    [
        ({"state": "COMPLETING", "end": "1003"}, True),
        ({"state": "COMPLETING"}, False),
        ({"state": "COMPLETED"}, False),
        ({"host": "n/a"}, False),
    ],
)
def test_slurm_is_not_asked_about_a_job_that_has_worked_or_had_no_host(change, is_asked):
    assert may_be_drained(JOB._replace(**change)) == is_asked
