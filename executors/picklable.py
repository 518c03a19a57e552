"""Makes exceptions picklable, so that they can leave a `ProcessPoolExecutor`, for example."""


class PicklableError(Exception):
    """A base class for exceptions that have a custom `__init__` and must survive pickling.

    Python normally unpickles an exception by passing its message to `__init__`, which goes wrong if
    that expects other arguments.  This class skips `__init__`.
    """

    def __reduce__(self) -> tuple[object, ...]:
        return restored, (type(self), self.args), self.__dict__


def restored(kind: type[Exception], args: tuple[object, ...]) -> Exception:
    """Rebuild an exception during unpickling, without calling its `__init__`.

    Do not rename this function: existing pickles refer to it by name.
    """
    error = kind.__new__(kind)
    error.args = args
    return error
