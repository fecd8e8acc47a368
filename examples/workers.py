"""A web service with several worker processes per host.

Each host runs one node, and the workers are its clients over a Unix socket. On the first host
(change the node id on the others):

    python examples/workers.py 1 10.0.0.1:5001 10.0.0.2:5001 10.0.0.3:5001
    uvicorn --app-dir examples workers:app --workers 4 --host 0.0.0.0 --port 8000

``curl -X POST http://10.0.0.1:8000/visits/alice`` counts a visit, on any host, and a GET
reads the count. The first command runs the node on Trio, and the second runs the workers on
asyncio. You can restart the node while the workers run: requests wait until it is back.
"""

import argparse
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TypedDict

import trio
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

import trioraft

SOCKET = f"unix:{Path('visits.sock').absolute()}"


class Visits(trioraft.Replicated, strict=True):
    def __init__(self) -> None:
        self.counts: dict[str, int] = {}

    @trioraft.command
    def add(self, name: str) -> int:
        self.counts[name] = self.counts.get(name, 0) + 1
        return self.counts[name]

    @trioraft.query
    def count(self, name: str) -> int:
        return self.counts.get(name, 0)


class State(TypedDict):
    visits: Visits


@asynccontextmanager
async def connected(_: Starlette) -> AsyncIterator[State]:
    # The leader may be on another host. The worker then connects to it over TCP.
    config = trioraft.TcpTransportConfig(insecure=True, ping_interval=1, read_timeout=4)
    async with trioraft.connect([SOCKET], cluster_id="visits", config=config) as cluster:
        yield {"visits": cluster.open(1, Visits)}


async def handle(request: Request) -> JSONResponse:
    visits: Visits = request.state.visits
    call = visits.add if request.method == "POST" else visits.count
    return JSONResponse({"visits": await call(request.path_params["name"])})


routes = [Route("/visits/{name}", handle, methods=["GET", "POST"])]
app = Starlette(routes=routes, lifespan=connected)


async def run_node(node_id: int, nodes: dict[int, str]) -> None:
    async with trioraft.open_manager(
        node_id=node_id,
        cluster_id="visits",
        storage=trioraft.WalStorage(trioraft.StorageConfig(base_dir=f"raft-data/visits-{node_id}")),
        transport=trioraft.TcpTransport(trioraft.TcpTransportConfig(insecure=True)),
        server=trioraft.RpcServerConfig(bind_addr=nodes[node_id], insecure=True),
        addresses=nodes,
    ) as manager:
        await manager.add_group(1, Visits(), members=nodes)
        async with trio.open_nursery() as nursery:
            for_workers = trioraft.RpcServer(trioraft.RpcServerConfig(bind_addr=SOCKET), manager)
            await nursery.start(for_workers.serve)
            with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
                await anext(signals)
            nursery.cancel_scope.cancel()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("node_id", type=int, help="this node's position in the list, from 1")
    parser.add_argument("nodes", nargs="+", help="the addresses of all nodes, same on every host")
    options = parser.parse_args()
    trio.run(run_node, options.node_id, dict(enumerate(options.nodes, 1)))
