"""Defines a service's version: what its nodes get from outside the shape, apart from their code.

The shape holds the applied version of each service, and each node the version that it was started
with.  No digest includes a version.  A part that is missing is unknown, and differs from nothing.
"""

from msgspec import Struct
from msgspec.structs import replace

PLAIN_ENV = "plain-env:"
RESULTS = "outputs"
"""The name under which `LifeSpec.renewed` lists the results of the `after` steps."""


class ServiceVersion(Struct, frozen=True, gc=False, omit_defaults=True):
    """The variables, inputs and earlier steps' results with which a service runs."""

    variables: dict[str, str] = {}
    """The value of each variable NAME that `env` passes on as `plain-env:NAME`."""
    inputs: dict[str, str] = {}
    """The fingerprint of each of the `inputs`, by its name on the node."""
    results: dict[str, str] = {}
    """The id of the fetch that filled each output folder of the `after` steps, by folder."""

    def changed_variables(self, other: ServiceVersion) -> tuple[str, ...]:
        """Return the names of the variables that have another value in `other`."""
        return _changed_keys(self.variables, other.variables)

    def changed_inputs(self, other: ServiceVersion) -> tuple[str, ...]:
        """Return the names of the inputs that have other files in `other`."""
        return _changed_keys(self.inputs, other.inputs)

    def changed_files(self, other: ServiceVersion) -> tuple[str, ...]:
        """Return what a machine with this version must be sent for `other`, as in `renewed`."""
        has_other_results = self.results and other.results and self.results != other.results
        return self.changed_inputs(other) + ((RESULTS,) if has_other_results else ())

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


def _changed_keys(old: dict[str, str], new: dict[str, str]) -> tuple[str, ...]:
    return tuple(sorted(key for key, value in old.items() if new.get(key, value) != value))
