"""A job's command that ends in `&` is refused before anything starts."""

import pytest

from cluster_reconciler import Cluster, ClusterShape, Group, ProcessProvider, ShapeRefused
from cluster_reconciler.executors.support.shell_code import ends_in_background

pytestmark = pytest.mark.process
REFUSAL = "must not end in `&`"


@pytest.mark.parametrize(
    ("line", "is_refused"),
    [
        ("nohup train >log 2>&1 &\n", True),
        ("prepare\ntrain & # it's slow", True),
        ("exec sh -c 'train &'", True),
        ("train & wait $!", False),
        ("echo '&' \\& # &", False),
        ("cat <<EOF\na &\nEOF", False),
    ],
)
def test_only_the_operator_at_the_end_counts(line, is_refused):
    assert ends_in_background(line) is is_refused


def shape_with(**commands):
    groups = [Group(name, command=line, restart="never") for name, line in commands.items()]
    return ClusterShape(groups=groups, generation=len(groups))


@pytest.mark.parametrize("is_stored", [False, True])
def test_a_new_cluster_is_refused(is_stored, tmp_path):
    store = tmp_path / "run.json" if is_stored else None

    with pytest.raises(ShapeRefused, match=REFUSAL):
        Cluster.start(shape_with(a="true &"), providers=[ProcessProvider()], store=store)


def test_a_stored_run_with_such_a_job_is_taken_over_but_gets_no_other(tmp_path):
    # given a run that was started without the rule
    def start(**options):
        shape = shape_with(a="true &")
        return Cluster.start(shape, providers=[ProcessProvider()], store=store, **options)

    store = tmp_path / "run.json"
    cluster = start(allow="hidden-failure")
    cluster.wait_finished(timeout=60)
    cluster.close(drain=False)

    with start() as cluster:
        cluster.update_desired(shape_with(a="true &", b="true"))

        with pytest.raises(ShapeRefused, match=f'"c": .*{REFUSAL}'):
            cluster.update_desired(shape_with(a="true &", b="true", c="true &"))
