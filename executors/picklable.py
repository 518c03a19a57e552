"""Makes exceptions picklable, so that they can leave a `ProcessPoolExecutor`, for example."""


class PicklableError(Exception):
    """A base class that lets an exception be pickled although its constructor takes arguments other
    than the message.

    By default, unpickling calls the constructor with the message, which would fail or change it.
    """

    def __reduce__(self) -> tuple[object, ...]:
        return restored, (type(self), self.args), self.__dict__


def restored(kind: type[Exception], args: tuple[object, ...]) -> Exception:
    """Rebuild an exception without calling its constructor.  Pickles hold this function's name."""
    error = kind.__new__(kind)
    error.args = args
    return error
