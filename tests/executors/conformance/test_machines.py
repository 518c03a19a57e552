"""The kit takes the four methods of a `Machines`, and catches their usual faults."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.executors.conformance import LawBroken, ProviderLaws, check
from tests.kits.conformance.cloud import Cloud
from tests.kits.conformance.matrix import TAGS, catching
from tests.kits.conformance.subjects import Here, IgnoresTags, machines
from tests.kits.waiting import DEADLINE_S

pytestmark = pytest.mark.process


@pytest.fixture(autouse=True)
def state_home(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


class ForgetsTags(Here):
    def create(self, name, tags, shape):
        return super().create(name, {}, shape)


class DestroyLies(Here):
    def destroy(self, machine):
        return True


class OnlyInMemory(Here):
    def __init__(self, service):
        super().__init__({})


@pytest.mark.parametrize(
    ("kind", "law", "told"),
    [
        (IgnoresTags, TAGS, "no machine has all of"),
        (ForgetsTags, "a_lost_reply_is_adopted", "all the tags that create got"),
        (
            DestroyLies,
            "a_destroyed_machine_is_gone",
            "^destroy answered True, but .* is still listed",
        ),
        (OnlyInMemory, "a_new_object_lists_the_old_machines", "in any object"),
    ],
)
def test_conformance_checks_catch_common_machine_handling_bugs_in_a_provider_plug_in(
    kind, law, told
):
    clock = Cloud()
    broken = replace(machines(kind), now=lambda: clock.time, sleep=clock.sleep, time_limit=0.02)

    check(law, replace(machines(), time_limit=DEADLINE_S))
    with pytest.raises(LawBroken, match=told):
        check(law, broken)


def test_a_conformance_check_can_be_run_directly_on_an_instance_of_a_plug_in():
    here = Here({})

    check("a_node_joins", here)

    assert here.service == {}


@pytest.mark.proof
def test_a_plug_in_that_ignores_tags_when_listing_machines_fails_only_the_tag_conformance_check():
    assert catching(lambda: machines(IgnoresTags)) == [TAGS]


@pytest.mark.proof
class TestMachines(ProviderLaws):
    @pytest.fixture
    def subject(self):
        return machines()
