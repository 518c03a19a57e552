"""Set-up for the tests of shape files."""

from tests.kits.folder_searches import complete_folder_searches

__all__ = ["complete_folder_searches"]
