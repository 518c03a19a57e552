"""Conformance tests ("laws") to run against your own provider.  See docs/extending/conformance.md.

    class TestMyCloud(ProviderLaws):
        @pytest.fixture
        def subject(self):
            return lambda: MyCloud(region="test")

Without pytest, call `check` for each name in `LAWS`.

Read `trial.py` first: it has the helpers that the laws in the `*_laws.py` files use.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from types import ModuleType
from typing import Any
from unittest import SkipTest

from cluster_reconciler.executors.conformance import (
    exec_laws,
    life_laws,
    machine_laws,
    node_laws,
    output_laws,
    overtaking_laws,
    stop_laws,
)
from cluster_reconciler.executors.conformance.cleanup import clean_up
from cluster_reconciler.executors.conformance.subject import LawBroken, Maker, Subject
from cluster_reconciler.executors.conformance.trial import Trial
from cluster_reconciler.executors.machines import Machines

__all__ = ["LAWS", "LawBroken", "ProviderLaws", "Subject", "check"]


def collect_laws(*modules: ModuleType) -> dict[str, Callable[..., Any]]:
    """Return the conformance checks (functions named `law_*`) in these modules by name, in the
    order of their definition.
    """
    members = (item for module in modules for item in vars(module).items())
    return {name.removeprefix("law_"): law for name, law in members if name.startswith("law_")}


LAWS: Mapping[str, Callable[[Trial], None]] = collect_laws(
    machine_laws, node_laws, life_laws, stop_laws, output_laws, exec_laws, overtaking_laws
)
"""All conformance checks by name.  The docstring of each says why it matters."""


def require_known(names: Iterable[str], laws: Collection[str] = LAWS) -> None:
    """Raise ValueError if any of `names` is not a known conformance check."""
    if unknown := sorted({*names} - {*laws}):
        raise ValueError(
            f"there is no conformance check {unknown[0]!r}; choose from: {', '.join(laws)}"
        )


def run_law[T: Trial](
    name: str, law: Callable[[T], str | None], trial: T
) -> BaseException | str | None:
    """Run one conformance check, and return its result.

    Any exception, even KeyboardInterrupt, is returned instead of raised, so that the caller can
    clean up first.
    """
    __tracebackhide__ = True
    try:
        return law(trial)
    except LawBroken as broken:
        failure = LawBroken(
            trial.translate_method_names(f"{broken}\nLaw: {name.replace('_', ' ')}.  {law.__doc__}")
        )
        failure.__cause__ = broken.__cause__
        return failure
    except BaseException as error:  # noqa: BLE001
        return error


def check(law: str, subject: Subject | Maker | Machines) -> None:
    """Run the conformance check named `law` against a provider, and then destroy the machines that
    it has created.

    Raises:
        LawBroken: the law does not hold, or a machine is left.
        unittest.SkipTest: the law does not apply.  pytest shows that as a skip.
    """
    # Make pytest show the failure's message without this function's code.
    __tracebackhide__ = True
    if not isinstance(subject, Subject):
        given = subject
        subject = Subject(given if callable(given) else lambda: given)
    require_known([law, *subject.skip])
    if law in subject.skip:
        raise SkipTest(subject.skip[law])
    trial = Trial(subject)
    outcome = run_law(law, LAWS[law], trial)
    failure = outcome if isinstance(outcome, BaseException) else None
    if left := trial.translate_method_names(clean_up(trial, has_passed=failure is None)):
        if failure is None or isinstance(failure, SkipTest):
            raise LawBroken(left)
        failure.add_note(left)
    if failure is not None:
        raise failure


class ProviderLaws:
    """A pytest base class with one test for each conformance check of a provider.

    Give your subclass a fixture `subject` that returns a `Subject`, or a function that creates the
    provider.
    """


def _add_test(law: str) -> None:
    """Add a pytest method to `ProviderLaws` that runs the conformance check named `law`."""

    def test(_self: ProviderLaws, subject: Subject | Maker | Machines) -> None:
        __tracebackhide__ = True
        check(law, subject)

    test.__name__, test.__doc__ = f"test_{law}", LAWS[law].__doc__
    setattr(ProviderLaws, test.__name__, test)


for _law in LAWS:
    _add_test(_law)
