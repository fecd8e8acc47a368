import pytest

pytestmark = pytest.mark.processes

PAGE = "docs/typed_values.md"

BEFORE_THE_UPGRADE = """
from decimal import Decimal

import pytest
from orders import Order
from shop import Shop

shop, order = cluster.open("berlin", Shop), Order(Decimal("2.20"), note="a gift")
with pytest.raises(trioraft.VersionError, match="Order.note is new"):
    await shop.place(order)
"""

PLACE = "assert await shop.place(order) == order; print(order.id, end='')"

MIGRATE = """
from uuid import UUID

from shop import OrderInCents, Shop

shop = cluster.open("berlin", Shop)
assert await shop.upgrade() == 2
stored = [await shop.place(OrderInCents(0, id=UUID(each))) for each in {ids}]
assert [(each.cents, each.note) for each in stored] == [(110, ""), (220, "a gift")]
"""


def test_one_group_goes_through_the_three_releases_of_the_guide(reader):
    reader.follow(PAGE, end="## Adding a field")
    first = reader.run(PLACE)
    reader.follow(PAGE, start="## Adding a field", end="A command that sets")
    reader.run(BEFORE_THE_UPGRADE)
    reader.follow(PAGE, start="A command that sets", end="## Changing a field")
    second = reader.run(PLACE)
    reader.follow(PAGE, start="## Changing a field")
    reader.follow(PAGE, start="Deploy the new code", end="A command that sets")
    reader.run(MIGRATE.format(ids=[first, second]))
    assert reader.compared == 2
    reader.stop()
