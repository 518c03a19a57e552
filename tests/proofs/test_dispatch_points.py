"""Every operation under every fault. `python -m tests.proofs.dispatch_points` runs all scenarios."""

import pytest

from cluster_reconciler.messages import OperationKind as Kind
from tests.kits.variants import proofs
from tests.proofs.dispatch_points.__main__ import print_tally, replay, tally
from tests.proofs.dispatch_points.cases import FAULTS, Case, case_named
from tests.proofs.dispatch_points.life import bare
from tests.proofs.dispatch_points.planting import Where
from tests.proofs.dispatch_points.scenarios import SCENARIOS
from tests.proofs.planted import plant

pytestmark = pytest.mark.usefixtures("quiet_log")

ENDED = (Where.ANSWERED, Where.UNDERWAY)
POINTS = {
    (Kind.CREATE_LEASE, False): (("ambiguous-start-cleaned-up/1",), Where),
    (Kind.CREATE_LEASE, True): (("create-that-made-nothing-cleaned-up/2",), Where),
    (Kind.LOOKUP_ENDPOINT, False): (("endpoint-later/2",), Where),
    (Kind.START_BOOTSTRAP, False): (
        ("endpoint-later/6", "ambiguous-start-cleaned-up/2", "session-fails/2"),
        (Where.BEFORE, Where.AFTER),
    ),
    (Kind.START_BOOTSTRAP, True): (("ambiguous-start-cleaned-up/3",), ()),
    (Kind.BOOTSTRAP_CONVERGENCE_OBSERVED, False): (
        ("endpoint-later/7", "destroy-takes-long/3"),
        ENDED,
    ),
    (Kind.CANCEL_BOOTSTRAP, False): (("ambiguous-start-cleaned-up/4", "session-fails/3"), ENDED),
    (Kind.DESTROY_LEASE, False): (("session-fails/4",), Where),
}
"""For each operation (True: adopt only) the points at one of which each fault happens, if it ever
does; and when, around such an operation, no session runs that could close, fail or join."""


def cases_at(places):
    every = []
    for place in places:
        scenario, _, number = place.partition("/")
        point = bare(scenario).points[int(number) - 1]
        every.append(Case(scenario).followed_by([point]))
    return zip(*every, strict=True)


def lived(cases):
    """What is wrong with the first of the cases in which the fault happens; None: nothing."""
    for case in cases:
        try:
            if case.live().struck:
                return None
        except Exception as error:
            return f"{error}\nreplay: python -m tests.proofs.dispatch_points --case {case.name}"
    return f"never strikes: {cases[0].plants[0].fault.name}"


NOT_IN_QUICK = [
    (Kind.CREATE_LEASE, True),
    (Kind.LOOKUP_ENDPOINT, False),
    (Kind.CANCEL_BOOTSTRAP, False),
]
"""The scenarios of `tests.proofs --quick` put every fault at each of the other operations."""


@pytest.mark.slow
@pytest.mark.parametrize(
    "operation",
    [*NOT_IN_QUICK, *proofs(*((one,) for one in POINTS if one not in NOT_IN_QUICK))],
    ids=lambda one: f"{one[0]}{'-adopting' * one[1]}",
)
def test_the_cluster_recovers_from_faults_injected_into_each_provider_operation(operation):
    places, without_session = POINTS[operation]

    wrong = [lived(cases) for cases in cases_at(places)]

    idle = [
        f"never strikes: session-{how}-{where}"
        for how in ("closes", "fails", "joins")
        for where in without_session
    ]
    assert sorted(text for text in wrong if text) == sorted(idle)


def test_fault_injection_cases_cover_every_applicable_pair_of_fault_and_provider_operation():
    enumerated = {
        (*operation, cases[0].plants[0].fault.name)
        for operation, (places, _) in POINTS.items()
        for cases in cases_at(places)
    }
    points = [point for scenario in SCENARIOS for point in bare(scenario).points]

    assert enumerated == {
        (point.kind, point.adopt_only, fault.name)
        for point in points
        for fault in FAULTS
        if fault.fits(point) and (point.adopt_only or not point.looks)
    }
    assert {(point.kind, point.adopt_only) for point in points} == POINTS.keys()
    assert len({fault.name for fault in FAULTS}) == len(FAULTS)


def test_a_fault_injection_case_with_two_faults_can_be_looked_up_by_name_and_injects_both():
    name = "one-node/1/reply-lost+3/shape-to-zero-after"
    assert case_named(name).name == name
    assert case_named(name).live().struck == 2


@pytest.mark.parametrize(
    ("name", "said"),
    [
        ("no-node/1/reply-lost", "no scenario is called 'no-node'"),
        ("one-node/5/reply-lost", "expected a dispatch point from 1 to 4, found '5'"),
        ("one-node/1/reply-found", "no fault is called 'reply-found'"),
    ],
)
def test_an_unknown_fault_injection_case_name_raises_an_error_that_says_which_part_is_invalid(
    name, said
):
    with pytest.raises(ValueError, match=f"^{said}$"):
        case_named(name)


def test_a_failed_fault_injection_case_is_printed_with_the_command_that_replays_it(
    monkeypatch, capsys
):
    name = "one-node/2/pass-lost"
    found = case_named(name)
    found.live()
    plant("a lost cycle stays lost", monkeypatch.setattr)

    told = tally((found,))
    print_tally(told)
    assert f"python -m tests.proofs.dispatch_points --case {name}" in capsys.readouterr().out
    assert (told.cases.total(), len(told.failures), replay(name)) == (1, 1, 1)
    assert "AssertionError: a wedge" in capsys.readouterr().out
