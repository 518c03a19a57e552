"""Lets an exception travel to another process, as out of a `ProcessPoolExecutor`."""


class PicklableError(Exception):
    """The base of exceptions whose constructor takes something else than their text.

    Python would call the constructor with the text.  That fails, or builds another text from it.
    """

    def __reduce__(self) -> tuple[object, ...]:
        return restored, (type(self), self.args), self.__dict__


def restored(kind: type[Exception], args: tuple[object, ...]) -> Exception:
    """Rebuild an exception without calling its constructor.  Pickles hold this function's name."""
    error = kind.__new__(kind)
    error.args = args
    return error
