"""Defines a service's version: what its nodes get from outside the shape, apart from their code.

The shape holds the applied version of each service, and each node the version that it was started
with.  No digest includes a version.  A part that is missing is unknown, and differs from nothing.
"""

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.messages.boot import LITERAL
from cluster_reconciler.messages.ids import NodeGroupId

PLAIN_ENV = "plain-env:"
RESULTS = "outputs"
"""The name under which `LifeSpec.renewed` lists the results of the `after` steps."""


class StepOutput(Struct, frozen=True, gc=False):
    """The result of one job that a service comes after."""

    node: str
    folder: str
    """The local folder to which the outputs were fetched, or "" if the job has none."""
    fetch: str
    """The id of that fetch, which finds the files after a later try has moved them."""
    content: str
    """An id that stays the same if the job runs again and gives the same result."""


class StepResults(Struct, frozen=True, gc=False, omit_defaults=True):
    """The results of the steps in a service's `after`, at a time when all had succeeded."""

    after: tuple[str, ...] = ()
    outputs: tuple[StepOutput, ...] = ()

    @property
    def folders(self) -> tuple[str, ...]:
        """Return the folders that a node with these results gets."""
        return tuple(output.folder for output in self.outputs if output.folder)

    def changed_jobs(self, other: StepResults) -> set[str]:
        """Return the jobs that have another result in `other`, or that only one of the two has."""
        if self is other:
            return set()
        own, others = ({(o.node, o.content) for o in one.outputs} for one in (self, other))
        return {node for node, _ in own ^ others}


class ServiceVersion(Struct, frozen=True, gc=False, omit_defaults=True):
    """The variables, inputs and earlier steps' results with which a service runs."""

    variables: dict[str, str] = {}
    """The value of each variable NAME that `env` passes on as `plain-env:NAME`."""
    inputs: dict[str, str] = {}
    """The fingerprint of each of the `inputs`, by its name on the node."""
    results: StepResults | None = None

    def changed_variables(self, other: ServiceVersion) -> tuple[str, ...]:
        """Return the names of the variables that have another value in `other`."""
        return _changed_keys(self.variables, other.variables)

    def changed_inputs(self, other: ServiceVersion) -> tuple[str, ...]:
        """Return the names of the inputs that have other files in `other`."""
        return _changed_keys(self.inputs, other.inputs)

    def changed_files(self, other: ServiceVersion) -> tuple[str, ...]:
        """Return what a machine with this version must be sent for `other`, as in `renewed`."""
        has_other_results = (
            self.results and other.results and self.results.changed_jobs(other.results)
        )
        return self.changed_inputs(other) + ((RESULTS,) if has_other_results else ())

    def filled_into(self, env: dict[str, str]) -> dict[str, str]:
        """Return `env` with this version's values in place of their `plain-env:` references."""
        known = {PLAIN_ENV + name: LITERAL + value for name, value in self.variables.items()}
        return {name: known.get(value, value) for name, value in env.items()}

    def differs_from(self, other: ServiceVersion) -> bool:
        """Return whether a part that both versions know is different."""
        return self != other and bool(self.changed_variables(other) or self.changed_files(other))

    def completed_by(self, other: ServiceVersion) -> ServiceVersion:
        """Return this version, with the parts that it does not know taken from `other`."""
        return replace(
            self,
            variables=other.variables | self.variables,
            inputs=other.inputs | self.inputs,
            results=self.results or other.results,
        )


UNKNOWN_VERSION = ServiceVersion()

Versions = dict[NodeGroupId, ServiceVersion]


def _changed_keys(old: dict[str, str], new: dict[str, str]) -> tuple[str, ...]:
    return tuple(sorted(key for key, value in old.items() if new.get(key, value) != value))
