"""Finds the processes of a node, on whichever kind of test machine it runs."""


def processes_of(command):
    """Return the processes of a command.  All kinds run here, so /proc shows them."""
    import psutil  # It does not load under the stand-in for macOS.

    processes = psutil.process_iter(["cmdline"])
    return {one for one in processes if one.info["cmdline"] == command.split()}
