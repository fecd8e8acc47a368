"""The monitoring routes, independent of the server that exposes them.

=====================  =============================================================================
``/``                  the status page
``/health/live``       200, or 503 if the process must be restarted
``/health/ready``      200, or 503 while this node cannot serve requests
``/status``            the node's report (`node_report`)
``/groups``            its groups, paginated: ``?after=7&count=100``, ``?troubled=1``
``/groups/7``          details of one local replica
``/names``             all groups by name, paginated: ``?search=text&start=100&count=100``
``/ok-to-stop/3``      200, or 503 if a group may lose its majority without node 3 (default: this)
``/metrics``           Prometheus metrics
``/events``            server-sent events; ``?status=1`` adds the report once a second
=====================  =============================================================================

All routes except ``/events``, ``/names`` and ``/ok-to-stop`` respond synchronously.

In file order: requests and responses, the `Site` that routes them, event streams, and metrics.
"""

from __future__ import annotations

import base64
import binascii
import hmac
import json
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import parse_qsl, urlsplit

import attrs
import trio

from .._errors import ConfigError, GroupNotFoundError, repr_of
from .._types import NodeId
from ..group import Trouble
from ..manager import (
    ROWS_MAX,
    MultiRaftManager,
    RecordedEvent,
    event_history_of,
    event_report,
    group_report,
    group_rows,
    node_report,
    ok_to_stop,
    search_groups,
    why_not_live,
    why_not_ready,
    with_names_of,
)

if TYPE_CHECKING:
    from prometheus_client import Metric

STREAMS_MAX: Final = 64
"""The maximum number of concurrent event streams."""

REPORT_INTERVAL: Final = 1.0
"""Seconds between reports."""
_INTERVAL_AFTER_EVENT: Final = 0.2
"""Seconds between reports if an event has occurred since the last one."""

_TOKEN_LENGTH_MIN: Final = 16

_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self';"
    " base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for"
    " 'script'"
)
_SECURITY: Final = (
    ("content-security-policy", _POLICY),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cache-control", "no-store"),
)

_PAGE: Final = Path(__file__).with_name("page")
_FILES: Final = {
    "/": ("index.html", "text/html; charset=utf-8"),
    "/page.css": ("page.css", "text/css; charset=utf-8"),
    "/page.js": ("page.js", "text/javascript; charset=utf-8"),
    "/icon.svg": ("icon.svg", "image/svg+xml"),
}


@attrs.frozen
class Request:
    """A parsed HTTP request."""

    method: str
    path: str
    query: str = ""
    headers: Mapping[str, str] = attrs.Factory(dict)
    """Keyed by lower-case name."""


@attrs.frozen
class Response:
    """A complete HTTP response, or the start of a streaming one."""

    status: int
    body: bytes = b""
    content_type: str = "text/plain; charset=utf-8"
    more_headers: tuple[tuple[str, str], ...] = ()
    stream: EventStream | None = None
    deferred: Callable[[], Awaitable[Response]] | None = None
    """Computes the response that replaces this one."""

    @property
    def headers(self) -> list[tuple[str, str]]:
        length = [] if self.stream else [("content-length", str(len(self.body)))]
        return [("content-type", self.content_type), *length, *_SECURITY, *self.more_headers]


def _json(value: Any, status: int = 200) -> Response:
    return Response(status, json.dumps(value).encode() + b"\n", "application/json")


def _text(status: int, text: str, *headers: tuple[str, str]) -> Response:
    return Response(status, text.encode() + b"\n", more_headers=headers)


def check_site(token: Any, pages: Mapping[NodeId, Any]) -> None:
    """Raise `ConfigError` unless these are valid arguments for a `Site`."""
    if token is not None and not (
        isinstance(token, str)
        and token.isascii()
        and token.isprintable()
        and len(token) >= _TOKEN_LENGTH_MIN
    ):
        raise ConfigError(
            f"a token must be printable ASCII of at least {_TOKEN_LENGTH_MIN} characters: generate"
            " one with secrets.token_urlsafe()"
        )
    for url in pages.values():
        if not isinstance(url, str) or not _is_web_url(url):
            raise ConfigError(f"a node's page must be a URL (https://...), not {repr_of(url)}")


def _is_web_url(url: str) -> bool:
    try:
        return urlsplit(url).scheme in ("http", "https")
    except ValueError:  # such as an IPv6 address without its closing bracket
        return False


class Site:
    """Handles monitoring requests for one node."""

    def __init__(
        self,
        manager: MultiRaftManager,
        *,
        token: str | None = None,
        pages: Mapping[NodeId, str] | None = None,
    ) -> None:
        """Load the page's files and validate the arguments.

        Args:
            token: the secret required for all routes except health checks, or None.
            pages: the URLs of other nodes' status pages.

        Raises:
            ConfigError: the token is invalid, or a value in `pages` is not an HTTP(S) URL.
        """
        check_site(token, pages or {})
        self.manager: Final = manager
        self._token, self._pages = token, dict(pages or {})
        self._files = {
            path: Response(200, _PAGE.joinpath(name).read_bytes(), kind)
            for path, (name, kind) in _FILES.items()
        }
        self.streams = 0
        self._searching = trio.Lock()  # concurrent searches would lengthen each scheduler round
        self._report: dict[str, Any] = {}
        self._report_json = b""
        self._reported_at = -math.inf
        self._version = -1

    def answer(self, request: Request) -> Response:
        """Authenticate and route a request."""
        if request.method not in ("GET", "HEAD"):
            return _text(405, "only GET and HEAD are allowed", ("allow", "GET, HEAD"))
        is_allowed = self._is_allowed(request.headers.get("authorization", ""))
        if request.path.startswith("/health/"):
            return self._health(request.path, may_see_names=is_allowed)
        if not is_allowed:
            # This makes a browser prompt for credentials and send them with each request.
            challenge = ("www-authenticate", 'Basic realm="trioraft", charset="UTF-8"')
            return _text(401, "the token is missing or wrong", challenge)
        if request.path in self._files:
            return self._files[request.path]
        routes: dict[str, Callable[[Request], Response]] = {
            "/status": self._status,
            "/groups": self._groups,
            "/names": self._names,
            "/metrics": self._metrics,
            "/events": self._events,
        }
        if request.path in routes:
            return routes[request.path](request)
        if request.path.startswith("/groups/"):
            return self._group(request.path.removeprefix("/groups/"))
        if request.path == "/ok-to-stop" or request.path.startswith("/ok-to-stop/"):
            text = request.path.removeprefix("/ok-to-stop").removeprefix("/")
            return Response(503, deferred=partial(self._ok_to_stop, text))
        return _text(404, "not found")

    def _is_allowed(self, authorization: str) -> bool:
        """Return whether the header holds the token, as a bearer token or a Basic password."""
        if self._token is None:
            return True
        scheme, _, given = authorization.partition(" ")
        sent = given.strip().encode()
        if scheme.lower() == "basic":
            try:
                sent = base64.b64decode(sent, validate=True).partition(b":")[2]
            except binascii.Error:
                return False
        elif scheme.lower() != "bearer":
            return False
        return hmac.compare_digest(sent, self._token.encode())

    # --- routes -----------------------------------------------------------------------------------

    def _health(self, path: str, *, may_see_names: bool) -> Response:
        # NB: any response at all proves that the event loop is running.
        checks = {"/health/live": why_not_live, "/health/ready": why_not_ready}
        if path not in checks:
            return _text(404, "not found: use /health/live or /health/ready")
        reason = checks[path](self.manager)
        if reason is None:
            return _text(200, "yes")
        return _text(503, with_names_of(self.manager, reason) if may_see_names else reason)

    def next_report_at(self, last: float, version: int) -> float:
        """Return when the next report is due, given the time and event-history version of the last
        one. New events shorten the interval.
        """
        has_news = event_history_of(self.manager).version != version
        return last + (_INTERVAL_AFTER_EVENT if has_news else REPORT_INTERVAL)

    def report(self) -> bytes:
        """Return the node's report as JSON, cached until `next_report_at`."""
        now, version = trio.current_time(), event_history_of(self.manager).version
        if now >= self.next_report_at(self._reported_at, self._version):
            report = node_report(self.manager)
            for node in report["nodes"]:
                node["page"] = self._pages.get(node["node"])
            self._report, self._reported_at, self._version = report, now, version
            self._report_json = json.dumps(report, separators=(",", ":")).encode()
        return self._report_json

    def _status(self, _request: Request) -> Response:
        return Response(200, self.report() + b"\n", "application/json")

    def _metrics(self, request: Request) -> Response:
        try:
            from prometheus_client import CollectorRegistry
            from prometheus_client.exposition import choose_encoder
        except ImportError:
            return _text(501, "metrics need prometheus-client: pip install prometheus-client")
        self.report()
        # NB: the global registry belongs to the application, so use a private one.
        registry = CollectorRegistry(auto_describe=False)
        registry.register(_Metrics(self._report))
        encode, content_type = choose_encoder(request.headers.get("accept", ""))
        return Response(200, encode(registry), content_type)

    def _groups(self, request: Request) -> Response:
        query = _parse(request.query)
        after = _parse_int(query["after"]) if "after" in query else -1
        count = _parse_int(query.get("count", str(ROWS_MAX)))
        if after is None or count is None or not 1 <= count <= ROWS_MAX:
            return _text(400, f"after must be a group id, and count a number from 1 to {ROWS_MAX}")
        is_troubled = query.get("troubled") == "1"
        return _json(group_rows(self.manager, troubled=is_troubled, after=after, count=count))

    def _names(self, request: Request) -> Response:
        query = _parse(request.query)
        start = _parse_int(query.get("start", "0"))
        count = _parse_int(query.get("count", str(ROWS_MAX)))
        if start is None or count is None or not 1 <= count <= ROWS_MAX:
            return _text(400, f"start must be 0 or more, and count a number from 1 to {ROWS_MAX}")

        async def search() -> Response:
            async with self._searching:
                found = await search_groups(self.manager, query.get("search", ""), start, count)
            # JavaScript cannot represent all ids of numbered groups as numbers.
            rows = [row | {"id": str(row["group"])} for row in found["groups"]]
            return _json(found | {"groups": rows})

        return Response(503, deferred=search)

    def _group(self, text: str) -> Response:
        group_id = _parse_int(text)
        if group_id is None:
            return _text(400, "a group id must be a non-negative integer")
        try:
            return _json(group_report(self.manager, group_id))
        except GroupNotFoundError as error:
            return _text(404, with_names_of(self.manager, str(error)))

    async def _ok_to_stop(self, text: str) -> Response:
        await trio.lowlevel.checkpoint()
        node_id = _parse_int(text) if text else self.manager.identity.node_id
        if node_id is None:
            return _text(400, "a node id must be a positive integer")
        try:
            report = await ok_to_stop(self.manager, node_id)
        except ConfigError as error:
            return _text(404, str(error))
        return _json(report, 200 if report["answer"] == "yes" else 503)

    def _events(self, request: Request) -> Response:
        if self.streams >= STREAMS_MAX:
            return _text(503, f"the limit of {STREAMS_MAX} event streams is reached: retry later")
        query = _parse(request.query)
        last = request.headers.get("last-event-id") or query.get("last_event_id", "")
        stream = EventStream(self, last, with_report=query.get("status") == "1")
        return Response(200, content_type="text/event-stream", stream=stream)


def _parse(query: str) -> dict[str, str]:
    try:
        return dict(parse_qsl(query, max_num_fields=16))
    except ValueError:
        return {}


def _parse_int(text: str) -> int | None:
    return int(text) if text.isascii() and text.isdecimal() and len(text) < 20 else None


# --- streams --------------------------------------------------------------------------------------


class EventStream:
    """One client's ``/events`` stream.

    The client has a cursor into the node's `EventHistory` instead of a queue. A slow client misses
    the oldest events and sees a gap in the event numbers.

    Event ids have the form ``INCARNATION-NUMBER``. A client that reconnects with its last id
    resumes after that event.
    """

    LATEST: Final = 30
    """The number of past events sent to a new client."""
    MISSED_MAX: Final = 200
    """The maximum number of missed events sent to a reconnecting client."""
    _KEEP_ALIVE_SECONDS: Final = 15.0
    """Seconds of inactivity before a keep-alive comment is sent."""

    def __init__(self, site: Site, last_id: str, *, with_report: bool) -> None:
        self._site, self._with_report = site, with_report
        self._event_history = event_history_of(site.manager)
        self._incarnation = site.manager.identity.incarnation
        incarnation, _, text = last_id.partition("-")
        last, seen, number = self._event_history.last, 0, _parse_int(text)
        if number is not None and incarnation == str(self._incarnation):
            seen = min(number, last)
        self._seen = max(seen, last - (self.LATEST if number is None else self.MISSED_MAX))
        self._silent_until = 0.0
        self._reported_at = -math.inf
        self._version = -1

    def __enter__(self) -> None:
        self._site.streams += 1

    def __exit__(self, *_: object) -> None:
        self._site.streams -= 1

    async def next_piece(self) -> bytes:
        """Wait for the next chunk of the stream.

        *Cancellation:* no event is skipped.
        """
        await trio.lowlevel.checkpoint()
        while True:
            now, version = trio.current_time(), self._event_history.version
            # Browsers reconnect after `retry` milliseconds.
            pieces = [] if self._silent_until else [b"retry: 1000\n\n"]
            pieces += map(self._encode, self._event_history.after(self._seen))
            self._seen = self._event_history.last
            due = self._silent_until
            if self._with_report:
                due = self._site.next_report_at(self._reported_at, self._version)
            if self._with_report and now >= due:
                self._reported_at, self._version = now, version
                pieces.append(b"event: status\ndata: " + self._site.report() + b"\n\n")
            if not pieces and now >= self._silent_until:
                pieces.append(b": still here\n\n")
            if pieces:
                self._silent_until = now + self._KEEP_ALIVE_SECONDS
                return b"".join(pieces)
            with trio.move_on_at(due):
                await self._event_history.wait(version)

    def _encode(self, event: RecordedEvent) -> bytes:
        data = json.dumps(event_report(self._site.manager, event), separators=(",", ":"))
        return f"id: {self._incarnation}-{event.number}\ndata: {data}\n\n".encode()


# --- metrics --------------------------------------------------------------------------------------

# The number of series depends on the number of nodes, not on the number of groups: a ranking has a
# fixed length. Names and units follow Prometheus conventions. `docs/monitoring.md` describes the
# metrics and suggests alerts.

COUNTERS: Final = {
    "proposals": ("proposals", "Commands proposed to groups that this node leads"),
    "forwards": ("forwards", "Requests forwarded to a group's leader"),
    "turns": ("turns", "Driver steps, summed over all groups"),
    "messages_in": ("messages_received", "Group messages received"),
    "messages_out": ("messages_sent", "Group messages sent"),
    "messages_unknown_group": (
        "messages_unknown_group",
        "Messages dropped because their group does not run on this node",
    ),
    "messages_no_room": ("messages_no_room", "Messages dropped because a queue was full"),
    "messages_not_understood": (
        "messages_not_understood",
        "Snapshot chunks that could not be decoded",
    ),
    "messages_duplicate": ("messages_duplicate", "Duplicate forwarded requests"),
    "pulses_in": ("pulses_received", "Node heartbeats received"),
    "pulses_out": ("pulses_sent", "Node heartbeats sent"),
    "elections": ("elections_won", "Elections won by replicas on this node"),
    "groups_failed": ("groups_failed", "Groups that stopped on this node because of an error"),
    "groups_touched": ("groups_opened", "Groups started on this node"),
    "entries_loaded": ("entries_loaded", "Log entries read from disk"),
    "snapshots_taken": ("snapshots_taken", "Snapshots taken on this node"),
    "snapshots_sent": ("snapshots_sent", "Snapshots that a peer received completely"),
    "snapshots_received": ("snapshots_received", "Snapshots received"),
    "snapshot_bytes_out": ("snapshot_sent_bytes", "Snapshot bytes sent"),
    "snapshot_bytes_in": ("snapshot_received_bytes", "Snapshot bytes received"),
    "instrument_errors": (
        "instrument_errors",
        "Exceptions raised by the application's instruments",
    ),
}
"""Maps each field of `Counters` to its metric name and help text."""


GAUGES: Final = {
    "problems": ("severity", "Current problems that this node has found itself"),
    "peer_problems": ("peer", "Problems that the peer reports to this node"),
    "groups_troubled": ("trouble", "Groups with a problem, by kind"),
    "groups_known": ("", "Named groups of the whole cluster, and the other groups on this node"),
    "groups_stored": ("", "Groups that have a replica on this node, open or not"),
    "groups_open": ("", "Groups that are open on this node"),
    "groups_without_leader": ("", "Groups running on this node with no known leader"),
    "groups_without_majority": ("", "Named groups of the whole cluster that have no majority"),
    "groups_too_few_replicas": ("", "Other named groups that have fewer replicas than requested"),
    "groups_exposed": ("", "Groups that the loss of one zone or host would stop"),
    "groups_led": ("leader", "Groups on this node, by leader"),
    "peer_up": ("peer", "1 if heartbeats flow in both directions and the peer's disk works"),
    "peer_round_trip_seconds": (
        "peer",
        "Round-trip time of the last heartbeat, including up to one heartbeat interval",
    ),
    "peer_behind_entries": (
        "peer",
        "Maximum committed entries that the peer lacks, over a sample of busy groups",
    ),
    "disk_works": ("", "1 if the log accepts writes"),
    "disk_free_bytes": ("", "Free space on the file system of the data directory"),
    "disk_size_bytes": ("", "Size of the file system of the data directory"),
    "disk_space_low": ("", "1 if that file system is running out of space"),
    "disk_write_wait_seconds": (
        "",
        "Age of the oldest unfinished disk write",
    ),
    "log_memory_bytes": ("", "Memory used by the log entries of all groups"),
    "write_median_seconds": (
        "stage",
        "Median sampled write latency, by stage: local disk, majority, state machine",
    ),
    "snapshots_moving": ("", "Snapshot transfers in progress"),
    "group_size_bytes": ("group name", "Snapshot and log size of the largest groups on this node"),
    "group_writes_per_second": ("group name", "Write rate of the busiest groups on this node"),
    "timers_pending": ("", "Pending timers of the groups that this node leads"),
    "timer_overdue_seconds": ("", "How late the most overdue of those timers is"),
    "undelivered_messages": ("", "Undelivered messages of the groups that this node leads"),
    "undelivered_age_seconds": ("", "Age of the oldest of those messages"),
    "channels_stopped": ("", "Channels of the groups led here that need an operator"),
    "groups_locked": ("", "Groups led here that a transaction has locked"),
    "lock_age_seconds": ("", "Age of the oldest of those locks"),
    "unhandled_failures": (
        "",
        "Timers, and messages without an error handler, that have failed in the groups led here",
    ),
    "dead_letters": ("", "Dead letters of the groups led here, which wait for an operator"),
    "dead_letters_dropped": ("", "Dead letters that those groups have dropped at their limit"),
    "participants_unavailable": (
        "",
        "Groups that the coordinators led here have marked as unavailable, once per coordinator",
    ),
    "group_undelivered_messages": (
        "group name target",
        "Undelivered messages of the groups led here that have waited longest, by target",
    ),
    "group_lock_age_seconds": (
        "group name waits_for awaited",
        "Age of the oldest locks, with the group whose vote or decision each awaits",
    ),
    "certificate_expiry_timestamp_seconds": (
        "depth subject",
        "When each certificate of this node's chain expires; its own has depth 0",
    ),
    "certificate_warning_timestamp_seconds": (
        "depth subject",
        "When each certificate of this node's chain is overdue for renewal",
    ),
}
"""Maps each gauge's name to its labels, separated by spaces, and its help text."""


def _by_group(rows: list[dict[str, Any]], key: str) -> dict[tuple[int, str], float]:
    return {(row["group"], row["name"] or ""): row[key] for row in rows}


def _by_depth(chain: list[dict[str, Any]], key: str) -> dict[tuple[int, str], float]:
    return {(depth, each["subject"]): each[key] for depth, each in enumerate(chain)}


def _pending_values(pending: dict[str, Any]) -> dict[str, Any]:
    messages, locks = Counter[tuple[Any, ...]](), {}
    for row in pending["groups"]:
        group = row["group"], row["name"] or ""
        for channel in row["channels"]:
            messages[*group, channel["name"] or str(channel["target"])] += channel["messages"]
        if (lock := row["lock"]) is not None:
            locks[*group, lock["waits_for"], lock["name"] or lock["group"]] = lock["age"]
    return {
        "timers_pending": pending["timers"],
        "timer_overdue_seconds": pending["overdue"],
        "undelivered_messages": pending["messages"],
        "undelivered_age_seconds": pending["age"],
        "channels_stopped": pending["stopped"],
        "groups_locked": pending["locked"],
        "lock_age_seconds": pending["lock_age"],
        "unhandled_failures": pending["failed"],
        "dead_letters": pending["dead_letters"],
        "dead_letters_dropped": pending["dropped"],
        "participants_unavailable": pending["unavailable"],
        "group_undelivered_messages": messages,
        "group_lock_age_seconds": locks,
    }


@attrs.frozen(eq=False)
class _Metrics:
    """A Prometheus collector for a node's report."""

    report: dict[str, Any]

    def collect(self) -> Iterator[Metric]:
        from prometheus_client import core

        report = self.report
        node, groups, disk, latency = (report[key] for key in ("node", "groups", "disk", "latency"))
        nodes = {each["node"]: each for each in report["nodes"]}
        peers = {node_id: each for node_id, each in nodes.items() if not each["is_this"]}
        # A peer's problem is counted there, or each would raise one alert per node.
        severities = [each["severity"] for each in report["problems"] if "reported_by" not in each]
        waits = disk["write_waits"]
        values: dict[str, Any] = {
            "problems": {each: severities.count(each) for each in ("failure", "warning")},
            "groups_troubled": {
                trouble.value: groups["troubled"].get(trouble.value, 0) for trouble in Trouble
            },
            "peer_problems": {node_id: each["problems"] for node_id, each in peers.items()},
            "groups_known": groups["known"],
            "groups_stored": groups["stored"],
            "groups_open": groups["open"],
            "groups_too_few_replicas": groups["too_few_replicas"],
            "groups_without_leader": groups["without_leader"],
            "groups_led": {node_id: each["leads"] for node_id, each in nodes.items()},
            "peer_up": {node_id: int(each["is_live"]) for node_id, each in peers.items()},
            "peer_round_trip_seconds": {
                node_id: each["round_trip"] for node_id, each in peers.items()
            },
            "peer_behind_entries": {node_id: each["behind"] for node_id, each in peers.items()},
            "disk_works": int(disk["state"] == "works"),
            "disk_free_bytes": disk["free"],
            "disk_size_bytes": disk["size"],
            "disk_space_low": None if disk["is_low"] is None else int(disk["is_low"]),
            "disk_write_wait_seconds": math.inf if waits is None else waits,
            "log_memory_bytes": disk["log_memory"],
            "write_median_seconds": {
                stage: latency[stage]["median"] for stage in latency if stage != "samples"
            },
            "snapshots_moving": len(report["snapshots"]),
            "groups_without_majority": groups["without_majority"],
            "groups_exposed": groups["exposed"],
            "group_size_bytes": _by_group(report["largest"], "size"),
            "group_writes_per_second": _by_group(report["busiest"], "rate"),
            **_pending_values(report["pending"]),
            "certificate_expiry_timestamp_seconds": _by_depth(report["certificates"], "expires_at"),
            "certificate_warning_timestamp_seconds": _by_depth(report["certificates"], "warns_at"),
        }
        yield core.InfoMetricFamily(
            "trioraft_node",
            "Identity of this node",
            {"node": str(node["id"]), "cluster": node["cluster"], "store": node["store"]},
        )
        for name, (label, text) in GAUGES.items():
            value, labels = values[name], label.split()
            family = core.GaugeMetricFamily(f"trioraft_{name}", text, labels=labels)
            for key, each in value.items() if label else [((), value)]:
                if each is not None:
                    family.add_metric([*map(str, key if type(key) is tuple else [key])], each)
            yield family
        yield core.CounterMetricFamily("trioraft_disk_syncs", "Syncs of the log", disk["syncs"])
        for field, value in report["counters"].items():
            name, text = COUNTERS[field]
            yield core.CounterMetricFamily(f"trioraft_{name}", text, value)
