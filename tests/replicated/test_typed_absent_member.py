"""A new group cannot take typed values until all of its members have connected."""

from decimal import Decimal

import pytest

from tests.support.client.kit import connect
from tests.support.manager.levels import machine, nodes
from trioraft import Replicated, VersionError, command


class Echo(Replicated):
    @command
    def echo(self, amount: Decimal) -> Decimal:
        return amount


async def test_the_error_names_the_cause_and_the_next_step():
    advice = "a member has not connected.*Start, upgrade or remove.*`trioraft members 1`"
    async with nodes(new=[1, 2], machine=Echo) as cluster, connect(cluster) as client:
        callers = (machine(cluster, 1), client.open(1, Echo))
        for caller in callers:
            with pytest.raises(VersionError, match=advice):
                await caller.echo(Decimal(1))
        await cluster.start(3)
        await machine(cluster, 3).echo(1)
        for caller in callers:
            assert await caller.echo(Decimal(1)) == 1
