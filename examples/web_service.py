"""A web service that replicates its state on three hosts, with one process on each.

On the first host (change the node id on the others):

    python examples/web_service.py 1 10.0.0.1:5001 10.0.0.2:5001 10.0.0.3:5001 --http 0.0.0.0:8000

Create a job with ``curl -X PUT http://10.0.0.1:8000/jobs/laundry``, finish it with ``-X DELETE``
and read it with ``GET``, on any host. ``http://10.0.0.1:8000/raft/`` is the status page.
"""

import argparse
import signal

import hypercorn.trio
import trio
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Mount, Route

import trioraft


class Jobs(trioraft.Replicated, strict=True):
    def __init__(self) -> None:
        self.open: dict[str, int] = {}

    @trioraft.command
    def put(self, name: str) -> int:
        return self.open.setdefault(name, self.context.index)

    @trioraft.command
    def finish(self, name: str) -> int:
        # An unknown name raises KeyError, which the caller gets as CommandFailedError.
        return self.open.pop(name)

    @trioraft.query
    def find(self, name: str) -> int | None:
        return self.open.get(name)


async def serve(node_id: int, nodes: dict[int, str], http: str) -> None:
    async def handle(request: Request) -> JSONResponse:
        call = {"PUT": jobs.put, "DELETE": jobs.finish}.get(request.method, jobs.find)
        return JSONResponse({"number": await call(request.path_params["name"])})

    async def reject(_: Request, error: Exception) -> JSONResponse:
        return JSONResponse({"error": str(error)}, status_code=409)

    async with trioraft.open_manager(
        node_id=node_id,
        cluster_id="jobs",
        storage=trioraft.WalStorage(trioraft.StorageConfig(base_dir=f"raft-data/jobs-{node_id}")),
        transport=trioraft.TcpTransport(trioraft.TcpTransportConfig(insecure=True)),
        server=trioraft.RpcServerConfig(bind_addr=nodes[node_id], insecure=True),
        addresses=nodes,
    ) as manager:
        await manager.add_group(1, jobs := Jobs(), members=nodes)
        routes = [
            Route("/jobs/{name}", handle, methods=["GET", "PUT", "DELETE"]),
            Mount("/raft", trioraft.http_app(manager)),
        ]
        app = Starlette(routes=routes, exception_handlers={trioraft.CommandFailedError: reject})
        with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
            await hypercorn.trio.serve(
                app, hypercorn.Config.from_mapping(bind=[http]), shutdown_trigger=signals.__anext__
            )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("node_id", type=int, help="this node's position in the list, from 1")
    parser.add_argument("nodes", nargs="+", help="the addresses of all nodes, same on every host")
    parser.add_argument(
        "--http", default="127.0.0.1:8000", help="HTTP address (default %(default)s)"
    )
    options = parser.parse_args()
    trio.run(serve, options.node_id, dict(enumerate(options.nodes, 1)), options.http)
