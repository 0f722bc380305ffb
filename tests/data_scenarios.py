"""The stories that guard data on real engines, and run at every change.

`tools/check_suites.py` fails a run of CI that skipped one.
"""

DATA_STORIES = (
    "tests/network/volumes/test_data_safety.py",
    "tests/twin",
    "tests/deploy/test_migration.py",
)
"""Files or directories. Tests in them that are marked `slow` do not count."""
