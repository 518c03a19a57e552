"""A provider that does not know an option such as `stop_signal` is not asked for it."""

from unittest import SkipTest

import pytest

from cluster_reconciler import Cluster, ClusterShape, Group, ReadyCheck
from cluster_reconciler.executors.conformance import Subject, check
from cluster_reconciler.executors.kinds.plug_in_proxy import wrap_plug_in
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.messages import ShapeError

OPTIONS = {
    "ready.http": {"ready": ReadyCheck(http="http://localhost:8000/")},
    "stop_signal": {"stop_signal": "INT"},
    "before_stop": {"before_stop": "./drain"},
}


class Plain:
    """Has only what every provider must have."""

    def __init__(self):
        inner = MemoryProvider()
        vars(self).update({name: getattr(inner, name) for name in vars(Provider) if name[0] != "_"})


def shape(**more):
    return ClusterShape(groups=(Group("web", provider="memory", command="serve", **more),))


@pytest.mark.parametrize("name", OPTIONS)
def test_starting_a_cluster_fails_if_a_group_uses_a_setting_that_its_provider_does_not_support(
    name,
):
    with pytest.raises(ShapeError, match=f"'web': provider memory does not implement {name}; rem"):
        Cluster.start(shape(**OPTIONS[name]), providers=[Plain()])


def test_a_node_setting_is_refused_unless_the_provider_plugin_declares_support_for_it():
    plug_in = Plain()
    plug_in.boot_options = ["stop_signal"]
    providers = [wrap_plug_in(plug_in, "memory", [])]

    with (
        Cluster.start(shape(**OPTIONS["stop_signal"]), providers=providers) as cluster,
        pytest.raises(ShapeError, match=r"does not implement ready\.http"),
    ):
        cluster.update_desired(shape(**OPTIONS["ready.http"]))


def test_the_provider_test_suite_skips_http_readiness_for_providers_that_lack_it():
    with pytest.raises(SkipTest, match="boot_options"):
        check("a_node_joins_only_when_its_url_answers", Subject(Plain))


def test_a_provider_that_copies_a_services_folder_itself_is_refused_for_copy_exclude(tmp_path):
    with pytest.raises(ShapeError, match="does not implement copy_exclude"):
        Cluster.start(shape(copy=tmp_path, copy_exclude=["notes"]), providers=[Plain()])


def test_a_provider_that_cannot_watch_for_silence_is_refused_for_it():
    with pytest.raises(ShapeError, match="does not implement silence_limit"):
        Cluster.start(shape(restart="never", silence_limit="1m"), providers=[Plain()])


def test_a_provider_that_cannot_tell_written_outputs_is_refused_for_them():
    job = shape(restart="never", outputs=["out"], require_outputs="written")

    with pytest.raises(ShapeError, match='does not implement require_outputs = "written"'):
        Cluster.start(job, providers=[Plain()])
