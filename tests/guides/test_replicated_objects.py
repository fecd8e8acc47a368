import pytest

pytestmark = pytest.mark.processes

PAGE = "docs/replicated_objects.md"

BEFORE_THE_UPGRADE = """
import pytest
from wallets import Wallets

wallets = cluster.open("wallets", Wallets)
with pytest.raises(trioraft.VersionError):
    await wallets.pay("ada", "bob", 1, note="rent")
await wallets.pay("ada", "bob", 100)
assert await wallets.balance("ada") == -55
await wallets.pay("bob", "ada", 100)
"""


def test_the_guide_runs_as_printed(reader):
    reader.follow(PAGE, end="Calls still run version 1")
    reader.run(BEFORE_THE_UPGRADE)
    reader.follow(PAGE, start="Calls still run version 1")
    assert reader.compared == 5
    assert reader.run("print(local.call(local.object.total))") == "5.0\n"
    reader.stop()
