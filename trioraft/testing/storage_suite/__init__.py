"""The conformance suite for implementations of `MultiRaftStorage`.

Subclass `StorageSuite`, and implement one method that creates a storage and one that simulates a
power cut. pytest with pytest-trio then collects the class::

    class TestMyStorage(StorageSuite):
        async def make_storage(self):
            return MyStorage()

        async def cut_power(self, storage):
            return storage.synced_copy()

Set ``trio_mode = true`` in the pytest configuration, or ``pytestmark = pytest.mark.trio`` in the
class. The tests use no fixtures, so other runners can run them too; `StorageSuite.names` lists
them.

The tests are in `_log_tests` (logs and snapshots), `_group_tests` (groups, peers, rejoining
replicas), `_history_tests` (random histories with power cuts) and `_disk_tests` (disk faults).
`_parts` has their helpers.
"""

from __future__ import annotations

from ._disk_tests import DiskTests
from ._group_tests import GroupTests, JoinTests
from ._history_tests import HistoryTests
from ._log_tests import LogTests, SnapshotTests


class StorageSuite(LogTests, GroupTests, JoinTests, SnapshotTests, HistoryTests, DiskTests):
    """Tests of the `MultiRaftStorage` contract.

    A subclass must implement `make_storage` and `cut_power`. `open_second`, `storage_on` and
    `is_spare` are optional, and enable further tests.
    """
