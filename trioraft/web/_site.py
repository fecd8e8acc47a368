"""The answers to requests, whichever door they come through.

=====================  =============================================================================
``/``                  the page
``/health/live``       200; 503 if only a new start of the process can help
``/health/ready``      200; 503 while this node cannot answer requests
``/status``            the report of this node (`node_report`)
``/groups``            its groups, page by page: ``?after=7&count=100``, ``?troubled=1``
``/groups/7``          its replica of one group
``/metrics``           for Prometheus
``/events``            what happens, as server-sent events; with ``?status=1`` also the report,
                       once a second
=====================  =============================================================================

Everything but an `EventStream` is answered at once, without waiting.

The parts, in this order: requests and responses, `Site`, which answers; streams of events; the
report as metrics.
"""

from __future__ import annotations

import base64
import binascii
import hmac
import json
import math
from collections.abc import Callable, Iterator, Mapping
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
    Happening,
    MultiRaftManager,
    chronicle_of,
    group_report,
    group_rows,
    node_report,
    why_not_live,
    why_not_ready,
)

if TYPE_CHECKING:
    from prometheus_client import Metric

STREAMS_MAX: Final = 64
"""So many readers may follow the events at once."""

REPORT_INTERVAL: Final = 1.0
"""Seconds from one report to the next."""
_INTERVAL_AFTER_EVENT: Final = 0.2
"""The same, if something has happened since."""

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
    """What a door has read of a request."""

    method: str
    path: str
    query: str = ""
    headers: Mapping[str, str] = attrs.Factory(dict)
    """By name, in lower case."""


@attrs.frozen
class Response:
    """An answer, to be sent as a whole; or the beginning of a stream."""

    status: int
    body: bytes = b""
    content_type: str = "text/plain; charset=utf-8"
    more_headers: tuple[tuple[str, str], ...] = ()
    stream: EventStream | None = None

    @property
    def headers(self) -> list[tuple[str, str]]:
        length = [] if self.stream else [("content-length", str(len(self.body)))]
        return [("content-type", self.content_type), *length, *_SECURITY, *self.more_headers]


def _json(value: Any) -> Response:
    return Response(200, json.dumps(value).encode() + b"\n", "application/json")


def _text(status: int, text: str, *headers: tuple[str, str]) -> Response:
    return Response(status, text.encode() + b"\n", more_headers=headers)


def _check_arguments(token: Any, pages: Mapping[NodeId, Any]) -> None:
    if token is not None and not (
        isinstance(token, str)
        and token.isascii()
        and token.isprintable()
        and len(token) >= _TOKEN_LENGTH_MIN
    ):
        raise ConfigError(
            f"a token is printable ASCII text of at least {_TOKEN_LENGTH_MIN} characters: make one"
            " with secrets.token_urlsafe()"
        )
    for url in pages.values():
        if not isinstance(url, str) or urlsplit(url).scheme not in ("http", "https"):
            raise ConfigError(f"the page of a node is a URL (https://...), not {repr_of(url)}")


class Site:
    """Answers requests about one node."""

    def __init__(
        self,
        manager: MultiRaftManager,
        *,
        token: str | None = None,
        pages: Mapping[NodeId, str] | None = None,
    ) -> None:
        """
        Args:
            token: what clients have to send, except for health checks. None: nothing.
            pages: the addresses of the same page of other nodes.

        Raises:
            ConfigError: the token is too short, or an address is no URL.
        """
        _check_arguments(token, pages or {})
        self.manager: Final = manager
        self._token, self._pages = token, dict(pages or {})
        self._files = {
            path: Response(200, _PAGE.joinpath(name).read_bytes(), kind)
            for path, (name, kind) in _FILES.items()
        }
        self.streams = 0
        self._report: dict[str, Any] = {}
        self._report_json = b""
        self._reported_at = -math.inf
        self._version = -1

    def answer(self, request: Request) -> Response:
        """Answer a request."""
        if request.method not in ("GET", "HEAD"):
            return _text(405, "this only answers GET", ("allow", "GET, HEAD"))
        if request.path.startswith("/health/"):
            return self._health(request.path)
        if not self._is_allowed(request.headers.get("authorization", "")):
            # A browser asks for a name and a password then, and sends them with each request.
            challenge = ("www-authenticate", 'Basic realm="trioraft", charset="UTF-8"')
            return _text(401, "the token is missing or wrong", challenge)
        if request.path in self._files:
            return self._files[request.path]
        answers: dict[str, Callable[[Request], Response]] = {
            "/status": self._status,
            "/groups": self._groups,
            "/metrics": self._metrics,
            "/events": self._events,
        }
        if request.path in answers:
            return answers[request.path](request)
        if request.path.startswith("/groups/"):
            return self._group(request.path.removeprefix("/groups/"))
        return _text(404, "there is no such page")

    def _is_allowed(self, authorization: str) -> bool:
        """Whether a client has sent the token: as a bearer token, or as the password of any user
        name.
        """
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

    # --- answers ----------------------------------------------------------------------------------

    def _health(self, path: str) -> Response:
        # NB: that there is an answer at all proves that the event loop runs.
        checks = {"/health/live": why_not_live, "/health/ready": why_not_ready}
        if path not in checks:
            return _text(404, "there are /health/live and /health/ready")
        reason = checks[path](self.manager)
        return _text(200, "yes") if reason is None else _text(503, reason)

    def next_report_at(self, last: float, version: int) -> float:
        """Return when the report is due that follows one of the time `last`. It is due sooner if
        something has happened since `version`.
        """
        has_news = chronicle_of(self.manager).version != version
        return last + (_INTERVAL_AFTER_EVENT if has_news else REPORT_INTERVAL)

    def report(self) -> bytes:
        """Return the report of the node, as JSON. It is made anew once a second, or sooner if
        something has happened.
        """
        now, version = trio.current_time(), chronicle_of(self.manager).version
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
            return _text(501, "metrics need prometheus-client: pip install 'trioraft[metrics]'")
        self.report()
        # NB: never the registry of the process, which belongs to the application.
        registry = CollectorRegistry(auto_describe=False)
        registry.register(_Metrics(self._report))
        encode, content_type = choose_encoder(request.headers.get("accept", ""))
        return Response(200, encode(registry), content_type)

    def _groups(self, request: Request) -> Response:
        query = _parse(request.query)
        after = _whole(query["after"]) if "after" in query else -1
        count = _whole(query.get("count", str(ROWS_MAX)))
        if after is None or count is None or not 1 <= count <= ROWS_MAX:
            return _text(400, f"after is the id of a group, and count a number up to {ROWS_MAX}")
        is_troubled = query.get("troubled") == "1"
        return _json(group_rows(self.manager, troubled=is_troubled, after=after, count=count))

    def _group(self, text: str) -> Response:
        group_id = _whole(text)
        if group_id is None:
            return _text(400, "the id of a group is a whole number")
        try:
            return _json(group_report(self.manager, group_id))
        except GroupNotFoundError as error:
            return _text(404, str(error))

    def _events(self, request: Request) -> Response:
        if self.streams >= STREAMS_MAX:
            return _text(503, f"{STREAMS_MAX} readers follow the events already: ask again later")
        query = _parse(request.query)
        last = request.headers.get("last-event-id") or query.get("last_event_id", "")
        stream = EventStream(self, last, with_report=query.get("status") == "1")
        return Response(200, content_type="text/event-stream", stream=stream)


def _parse(query: str) -> dict[str, str]:
    try:
        return dict(parse_qsl(query, max_num_fields=16))
    except ValueError:
        return {}


def _whole(text: str) -> int | None:
    return int(text) if text.isascii() and text.isdecimal() and len(text) < 20 else None


# --- streams --------------------------------------------------------------------------------------


class EventStream:
    """What one reader of ``/events`` gets. The reader has a place in the node's `Chronicle`, and no
    queue: if it is slow, it misses the oldest events, and sees that by their numbers.

    The id of an event is ``INCARNATION-NUMBER``. A reader that comes back with the last id that it
    has seen goes on behind that event.
    """

    LATEST: Final = 30
    """So many events does a new reader get at the beginning."""
    MISSED_MAX: Final = 200
    """So many does one get that comes back."""
    _SILENCE_MAX: Final = 15.0
    """Seconds after which a quiet stream shows that it is still there."""

    def __init__(self, site: Site, last_id: str, *, with_report: bool) -> None:
        self._site, self._with_report = site, with_report
        self._chronicle = chronicle_of(site.manager)
        self._incarnation = site.manager.identity.incarnation
        incarnation, _, text = last_id.partition("-")
        last, seen, number = self._chronicle.last, 0, _whole(text)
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
        """Wait for the next piece of the stream.

        *Cancellation:* nothing is skipped.
        """
        await trio.lowlevel.checkpoint()
        while True:
            now, version = trio.current_time(), self._chronicle.version
            # A browser comes back after `retry` milliseconds.
            pieces = [] if self._silent_until else [b"retry: 1000\n\n"]
            pieces += map(self._encode, self._chronicle.after(self._seen))
            self._seen = self._chronicle.last
            due = self._silent_until
            if self._with_report:
                due = self._site.next_report_at(self._reported_at, self._version)
            if self._with_report and now >= due:
                self._reported_at, self._version = now, version
                pieces.append(b"event: status\ndata: " + self._site.report() + b"\n\n")
            if not pieces and now >= self._silent_until:
                pieces.append(b": still here\n\n")
            if pieces:
                self._silent_until = now + self._SILENCE_MAX
                return b"".join(pieces)
            with trio.move_on_at(due):
                await self._chronicle.wait(version)

    def _encode(self, event: Happening) -> bytes:
        data = json.dumps(attrs.asdict(event), separators=(",", ":"))
        return f"id: {self._incarnation}-{event.number}\ndata: {data}\n\n".encode()


# --- metrics --------------------------------------------------------------------------------------

# The number of series depends on the number of nodes, and not on the number of groups. Names and
# units follow the conventions of Prometheus. `docs/monitoring.md` says what each metric means, and
# which alerts are worth having.

COUNTERS: Final = {
    "proposals": ("proposals", "Commands that clients proposed to groups which this node leads"),
    "forwards": ("forwards", "Requests that this node passed on to the leader of a group"),
    "turns": ("turns", "Turns of the drivers of all groups"),
    "messages_in": ("messages_received", "Messages of groups that came in"),
    "messages_out": ("messages_sent", "Messages of groups that went out"),
    "messages_unknown_group": (
        "messages_unknown_group",
        "Messages for groups that do not run here",
    ),
    "messages_no_room": ("messages_no_room", "Messages that were dropped because a queue was full"),
    "messages_not_understood": (
        "messages_not_understood",
        "Pieces of snapshots that could not be decoded",
    ),
    "messages_duplicate": ("messages_duplicate", "Requests that arrived a second time"),
    "pulses_in": ("pulses_received", "Pulses of other nodes that came in"),
    "pulses_out": ("pulses_sent", "Pulses that went out"),
    "elections": ("elections_won", "Terms in which this node became the leader of a group"),
    "groups_failed": ("groups_failed", "Groups that stopped on this node because of an error"),
    "groups_touched": ("groups_opened", "Groups that were started on this node"),
    "entries_loaded": ("entries_loaded", "Entries that were read back from the disk"),
    "snapshots_taken": ("snapshots_taken", "Snapshots that were taken here"),
    "snapshots_sent": ("snapshots_sent", "Snapshots that another node has received completely"),
    "snapshots_received": ("snapshots_received", "Snapshots that this node has received"),
    "snapshot_bytes_out": ("snapshot_sent_bytes", "Bytes of snapshots that went out"),
    "snapshot_bytes_in": ("snapshot_received_bytes", "Bytes of snapshots that came in"),
    "instrument_errors": ("instrument_errors", "Exceptions that instruments of the program raised"),
}
"""Fields of `Counters`, each with the name of its metric and what it counts."""


GAUGES: Final = {
    "problems": ("severity", "What is wrong as this node knows it, as on its page"),
    "groups_troubled": ("trouble", "Groups in trouble, by its kind"),
    "groups_open": ("", "Groups that are open on this node"),
    "groups_without_leader": ("", "Groups that run on this node and know no leader"),
    "groups_led": ("leader", "Groups of this node that each node leads"),
    "peer_up": ("peer", "1: this node and the other one hear each other, and the other disk works"),
    "peer_round_trip_seconds": (
        "peer",
        "Round trip of the last pulse, up to one interval between pulses included",
    ),
    "peer_behind_entries": (
        "peer",
        "Committed entries that the other node lacks, at the most of some busy groups",
    ),
    "disk_works": ("", "1: the log takes writes"),
    "disk_write_wait_seconds": (
        "",
        "For how long the disk has been working on the oldest unfinished write",
    ),
    "log_memory_bytes": ("", "Memory that entries of all groups take"),
    "write_median_seconds": (
        "stage",
        "Median time until a write was durable here, on a majority, and then applied (sampled)",
    ),
    "snapshots_moving": ("", "Snapshots on their way now"),
}
"""Each with its label, if it has one, and what it shows."""


@attrs.frozen(eq=False)
class _Metrics:
    """The report of a node as metrics of Prometheus."""

    report: dict[str, Any]

    def collect(self) -> Iterator[Metric]:
        from prometheus_client import core

        report = self.report
        node, groups, disk, latency = (report[key] for key in ("node", "groups", "disk", "latency"))
        nodes = {each["node"]: each for each in report["nodes"]}
        peers = {node_id: each for node_id, each in nodes.items() if not each["is_this"]}
        severities = [problem["severity"] for problem in report["problems"]]
        waits = disk["write_waits"]
        values: dict[str, Any] = {
            "problems": {each: severities.count(each) for each in ("failure", "warning")},
            "groups_troubled": {
                trouble.value: groups["troubled"].get(trouble.value, 0) for trouble in Trouble
            },
            "groups_open": groups["open"],
            "groups_without_leader": groups["without_leader"],
            "groups_led": {node_id: each["leads"] for node_id, each in nodes.items()},
            "peer_up": {node_id: int(each["is_live"]) for node_id, each in peers.items()},
            "peer_round_trip_seconds": {
                node_id: each["round_trip"] for node_id, each in peers.items()
            },
            "peer_behind_entries": {node_id: each["behind"] for node_id, each in peers.items()},
            "disk_works": int(disk["state"] == "works"),
            "disk_write_wait_seconds": math.inf if waits is None else waits,
            "log_memory_bytes": disk["log_memory"],
            "write_median_seconds": {
                stage: latency[stage]["median"] for stage in latency if stage != "samples"
            },
            "snapshots_moving": len(report["snapshots"]),
        }
        yield core.InfoMetricFamily(
            "trioraft_node",
            "The node that these metrics are from",
            {"node": str(node["id"]), "cluster": node["cluster"], "store": node["store"]},
        )
        for name, (label, text) in GAUGES.items():
            value, labels = values[name], [label] if label else []
            family = core.GaugeMetricFamily(f"trioraft_{name}", text, labels=labels)
            for key, each in value.items() if label else [("", value)]:
                if each is not None:
                    family.add_metric([str(key)] if label else [], each)
            yield family
        yield core.CounterMetricFamily("trioraft_disk_syncs", "Syncs of the log", disk["syncs"])
        for field, value in report["counters"].items():
            name, text = COUNTERS[field]
            yield core.CounterMetricFamily(f"trioraft_{name}", text, value)
