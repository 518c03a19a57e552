"""The names of hazards: the findings that stop a run, unless its shape file allows them."""

from enum import StrEnum


class HazardName(StrEnum):
    """A way in which a run would probably succeed with a wrong result, or leak a secret."""

    MISSING_FILES = "missing-files"
    """Files that the command reads would not reach the node, or would get no task."""
    WRONG_VALUE = "wrong-value"
    """A variable or a path would be empty or unexpanded, or its changes would go unnoticed."""
    IGNORED_SETTING = "ignored-setting"
    """A setting would have no effect, so that trials are alike or a gang's members train alone."""
    WRONG_SOFTWARE = "wrong-software"
    """The command would run with another Python or other packages than the project declares."""
    SHARED_RESOURCE = "shared-resource"
    """Nodes would overwrite each other's files or packages, or use each other's GPUs."""
    HIDDEN_FAILURE = "hidden-failure"
    """A job would succeed although a part of its command has failed, or is still running."""
    EXPOSED_SECRET = "exposed-secret"  # noqa: S105  # not a password
    """A secret would be uploaded to a rented machine, or stored and shown as plain text."""
