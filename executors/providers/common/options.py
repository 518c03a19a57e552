"""Decodes `shape.options`, which a spec stores as strings, into the struct of a kind.

Some options were ignored by earlier releases.  A spec that was written for such a release must keep
its meaning and its digest.  These options therefore apply only if the option `enable` lists them.
The shorthand keys of a shape file set `enable` automatically.

It imports little, because `validate` uses it.
"""

from collections.abc import Mapping
from typing import ClassVar, Self

from msgspec import Struct

ENABLE = "enable"
"""The key in `shape.options` that lists the newer options to switch on, as in `enable = "copy
workdir"`.

Older releases ignored these options.  They stay off unless listed, so that old shapes keep their
meaning.
"""

SAME_FOLDER = "/."
"""The suffix that is added to a remote node's `workdir` if the user gave a relative path, such as
".".

The suffix means that the node must see the user's own folder through a shared disk.  A copy at the
same path is refused, because it may be outdated.
"""

OF_REMOTE = ("workdir",)
OF_CLOUDS = ("cpus", "memory")
OF_GPUS = ("gpu", "ignore_gpu_use")
OF_PROCESS = (*OF_GPUS, "copy", "workdir", "inherit_env")
OF_SSH = (*OF_GPUS, "hosts", "workdir")
OF_DOCKER = (
    *OF_GPUS,
    "copy",
    "ipc",
    "devices",
    "ulimits",
    "cap_add",
    "cap_drop",
    "group_add",
    "security_opt",
    "extra_hosts",
)


def options_set_but_not_enabled(options: Mapping[str, str], opt_in: tuple[str, ...]) -> set[str]:
    """Return the options that the user has set but forgotten to enable.

    `opt_in` names the options that take effect only if they are also listed in `options["enable"]`.
    """
    return {*opt_in} & options.keys() - {*options.get(ENABLE, "").split()}


class ProviderOptions(Struct, frozen=True):
    """The base class for a provider's decoded `shape.options`, with one field for each option.

    A field's default decides whether it is read as a list of words, a boolean or a string.
    Decoding never fails, so that a node with an invalid option can still be removed.
    """

    opt_in: ClassVar[tuple[str, ...]] = ()
    """The names of the options that older releases ignored.  So that old shapes keep their meaning,
    each takes effect only if `shape.options.enable` lists it.
    """

    @classmethod
    def of(cls, options: Mapping[str, str], **defaults: object) -> Self:
        """Decode the string options into this class.  `defaults` override the fields' own
        defaults."""
        values, unread = defaults, options_set_but_not_enabled(options, cls.opt_in)
        for name, default in zip(cls.__struct_fields__, cls.__struct_defaults__, strict=True):
            if name in options and name not in unread:
                values[name] = _decode_option(options[name], default)
        return cls(**values)


class RemoteOptions(ProviderOptions, frozen=True):
    """The group options that every provider of remote machines supports, including SSH hosts."""

    opt_in = OF_REMOTE

    copy: str = ""
    workdir: str = ""
    join_after: str | None = None
    max_price: str | None = None
    spot: bool = False


def _decode_option(text: str, default: object) -> object:
    """Convert an option's text to the type of its `default`: a boolean, a tuple of words or a
    string.  An invalid boolean gives the default.
    """
    if isinstance(default, bool):
        return {"true": True, "false": False}.get(text, default)
    return tuple(text.split()) if isinstance(default, tuple) else text
