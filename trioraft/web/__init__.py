"""HTTP endpoints for monitoring a node: a status page, health checks, metrics and JSON reports.

::

    async with trioraft.open_manager(...) as manager, trioraft.open_http(manager, "127.0.0.1:8001"):
        ...

`_site` implements the routes. `_server` exposes them through a small built-in server or as an ASGI
application. `page/` holds the status page's HTML, CSS and JavaScript, which are served unchanged.
The reports themselves are built in `manager.admin`.

Invariants:

- All routes are read-only.
- The cost of a request does not depend on the number of groups. All open pages share one report per
  second.
- Header size, connections, event streams and every wait are bounded.
- On a non-loopback address, the server requires a token, client certificates or ``insecure=True``.
- The page loads no external resources and runs only its own script (Content-Security-Policy).

`h11` and `prometheus_client` are imported on first use, so that clients start faster.
"""

from ._server import AsgiApp as AsgiApp, http_app as http_app, open_http as open_http
from ._site import check_site as check_site
