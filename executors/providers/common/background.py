"""Shows the faults of a provider's background work among the provider's warnings."""

from collections.abc import Callable

from cluster_reconciler.executors.provider import Notices
from cluster_reconciler.executors.support.background import Warn


def provider_warnings(kind: str, notices: Callable[[], Notices]) -> Warn:
    """Return the `warn` function for a `BackgroundRunner` of the provider `kind`."""
    return lambda topic, text: notices().warn(
        f"{topic} of {kind}", text and f"provider {kind}: {text}"
    )
