"""Which optional parts a provider has, whatever its class is like."""

import gc
import weakref

import pytest

from cluster_reconciler.executors.capabilities import Capabilities
from cluster_reconciler.executors.kinds.plug_in_proxy import wrap_plug_in
from cluster_reconciler.executors.support.unattended_jobs import UnattendedJobs


class Locking:
    __hash__ = None

    def lock_run(self, run_id): ...


def test_capabilities_lists_the_optional_interfaces_that_a_provider_implements():
    provider = Locking()

    assert Capabilities.of(provider) == Capabilities(locks=provider)


def test_capabilities_lookup_does_not_prevent_garbage_collection_of_the_provider():
    provider = Locking()
    Capabilities.of(provider)
    reference = weakref.ref(provider)

    del provider
    gc.collect()

    assert reference() is None


def test_the_optional_features_of_a_provider_are_detected_even_if_it_has_no_instance_dict():
    class Slotted:
        __slots__ = ()
        machine_prices = "free"

        def list_runs(self): ...

    provider = Slotted()

    assert Capabilities.of(provider) == Capabilities(runs=provider, prices="free")


def test_a_provider_can_pace_machine_creation_without_implementing_the_other_rental_methods():
    class Pacing:
        def prepare_lease(self, identity, spec, price_max): ...

    can = Capabilities.of(Pacing())

    assert can.prepare_lease is not None and can.renting is None


def test_a_plug_in_does_not_enable_an_internal_feature_by_defining_a_method_of_the_same_name():
    class PlugIn(Locking):
        def change_settings(self): ...

        def credit(self): ...

    proxy = wrap_plug_in(PlugIn(), "mine", [])

    assert Capabilities.of(proxy) == Capabilities(locks=proxy)


@pytest.mark.parametrize(
    ("attributes", "jobs"),
    [({"unattended_jobs": "unset"}, UnattendedJobs.UNSET), ({}, UnattendedJobs.TIMED)],
)
def test_a_provider_can_leave_it_to_the_run_whether_its_jobs_finish(attributes, jobs):
    provider = type("Own", (), attributes)()

    assert Capabilities.of(provider).unattended_jobs is jobs
