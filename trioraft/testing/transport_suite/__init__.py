"""The conformance suite for implementations of `MultiplexedTransport`.

Subclass `TransportSuite`, and implement the method that creates a node's endpoint. pytest with
pytest-trio then collects the class::

    class TestMyTransport(TransportSuite):
        async def make_endpoint(self, node):
            return Endpoint(MyTransport(), MyListener(node))

Set ``trio_mode = true`` in the pytest configuration, or ``pytestmark = pytest.mark.trio`` in the
class. The tests use no fixtures, so other runners can run them too, each on a new instance;
`TransportSuite.names` lists them.

The tests are in `_message_tests` (messages, snapshots, start and shutdown) and `_peer_tests`
(handshakes, unreachable peers, addresses). `_parts` has their helpers.
"""

from __future__ import annotations

from ._message_tests import LifecycleTests, MessageTests, SnapshotTests
from ._peer_tests import PeerTests


class TransportSuite(MessageTests, PeerTests, SnapshotTests, LifecycleTests):
    """Tests of the `MultiplexedTransport` contract.

    A subclass must implement `make_endpoint`. It may override `seconds` and `has_addresses`.
    """


EndTests = LifecycleTests
"""The released name of `LifecycleTests`."""
