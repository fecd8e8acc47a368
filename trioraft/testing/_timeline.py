"""An HTML timeline of a test run: node states, faults, calls, and the violation if there was one.

`render` builds the page from `Record` objects. `write_record` does that for a test cluster.
"""

from __future__ import annotations

import html
import math
import os
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import attrs

from .._errors import ConfigError
from .._paths import absolute_path
from ._histories import Timed
from ._violation import PropertyViolation

if TYPE_CHECKING:
    from .cluster._cluster import RaftCluster
    from .cluster._history import RecordedCall

RECORD: Final = "TRIORAFT_RECORD"
"""The environment variable that names the timeline file of a test cluster."""

_OFF: Final = ("false", "0", "no", "off", "")

WIDTH = 1200
ROW = 22
LEFT = 150
CALLS_SHOWN = 4000
SECONDS_BEFORE = 8
"""The length of the zoomed-in view that leads up to a violation."""
LEGEND = {
    "down": "down",
    "stopped": "paused, or disk fault",
    "fault": "network fault, membership change or leadership transfer",
    "unknown": "call with unknown outcome",
}


@attrs.define
class Span:
    """An interval on the timeline. Times are in seconds."""

    row: str
    text: str
    kind: str
    """The CSS class that sets its colour."""
    began: float
    ended: float = math.inf


@attrs.define
class Record:
    """The data of one run."""

    title: str
    rows: list[str]
    spans: list[Span] = attrs.Factory(list)
    calls: list[Timed] = attrs.Factory(list)
    """Each call is displayed with `str`."""
    seconds: float = 0.0
    violation: Sequence[Timed] = ()
    """The calls that demonstrate the violation. It first becomes visible with the last one."""
    complaint: str = ""
    """A description of the failure, or empty if the run passed."""


_STYLE = """
body{font:15px/1.5 system-ui,sans-serif;margin:2em auto;max-width:1250px;padding:0 1em;color:#222;
background:#fff}svg{width:100%;height:auto}text{font:12px system-ui,sans-serif;fill:#222}
.down{fill:#d9534f}.stopped{fill:#f0ad4e}.n1{fill:#4477aa}.n2{fill:#ccbb44}.n3{fill:#66ccee}
.n4{fill:#228833}.n5{fill:#aa3377}.fault{fill:#9b6bb3}
.call{fill:#3b7dd8;opacity:.5}.unknown{fill:#c2188f}.bad{fill:#d9534f;r:4px}
.key{width:.8em;margin:0 .3em 0 1em}.grid{stroke:#ddd}
pre{margin:0}
.tail{background:#f6f6f6;padding:1em;overflow:auto;max-height:30em;display:flex;
flex-direction:column-reverse}.good{color:#1b7f3b}.wrong{color:#c0302b}
@media(prefers-color-scheme:dark){body{background:#181818;color:#ddd}text{fill:#ddd}
.grid{stroke:#333}.tail{background:#222}}
"""


def render(records: Sequence[Record], heading: str) -> str:
    """Return a self-contained HTML page."""
    parts = [
        "<!doctype html><html lang=en><meta charset=utf-8>",
        f"<meta name=viewport content='width=device-width'><title>trioraft: {heading}</title>",
        f"<style>{_STYLE}</style><h1>{heading}</h1>",
    ]
    for record in records:
        parts += _render_run(record)
    return "\n".join([*parts, "</html>"])


def _render_run(record: Record) -> Iterable[str]:
    answered = sum(call.ended < math.inf for call in record.calls)
    yield f"<h2>{html.escape(record.title)}</h2>"
    yield (
        f"<p>{record.seconds:.0f} seconds, {len(record.calls):,} calls,"
        f" {len(record.calls) - answered:,} with unknown outcome.</p>"
    )
    if not record.complaint:
        yield "<p class=good><b>All results were correct.</b></p>"
    else:
        wrong = record.violation
        shown = "\n".join(map(str, wrong))
        yield (
            f"<p class=wrong><b>{html.escape(record.complaint)}</b></p>"
            f"<div class=tail><pre>{html.escape(shown)}</pre></div>"
            "<p>The seconds before the failure, with these calls in red:</p>"
        )
        end = min(wrong[-1].ended if wrong else math.inf, record.seconds)
        yield _draw(record, max(0.0, end - SECONDS_BEFORE), end)
        yield "<p>The whole run:</p>"
    yield _draw(record, 0.0, record.seconds)
    for kind, text in LEGEND.items():
        yield f"<svg class=key viewBox='0 0 9 9'><rect class={kind} width=9 height=9 /></svg>{text}"


def _draw(record: Record, begin: float, end: float) -> str:
    """Draw one timeline as SVG: a row per node, rows for faults, and call latencies below."""
    scale = (WIDTH - LEFT - 40) / max(end - begin, 1e-3)
    top = {row: 30 + ROW * number for number, row in enumerate(record.rows)}
    bottom = 40 + ROW * len(record.rows)
    height = bottom + 170
    shapes = [f"<svg viewBox='0 0 {WIDTH} {height}' role=img aria-label='timeline'>"]
    every = max(1, round((end - begin) / 12))
    for second in range(math.ceil(begin), int(end) + 1, every):
        x = LEFT + (second - begin) * scale
        shapes.append(f"<line class=grid x1={x:.1f} x2={x:.1f} y1=20 y2={height - 10} />")
        shapes.append(f"<text x={x:.1f} y=14>{second} s</text>")
    for row, y in top.items():
        shapes.append(f"<text x=18 y={y + 14}>{html.escape(row)}</text>")
        if row.startswith("node "):  # the colour that marks this node as leader
            colour = row.replace("node ", "n")
            shapes.append(f"<rect class={colour} x=0 y={y + 4} width=12 height=12 />")
    for span in record.spans:
        began, ended = max(span.began, begin), min(span.ended, end)
        if ended < began:
            continue
        width = max((ended - began) * scale, 1.5)
        place = f"x={LEFT + (began - begin) * scale:.1f} y={top[span.row]} width={width:.1f}"
        shapes.append(
            f"<rect class='{span.kind}' {place} height={ROW - 4}><title>{html.escape(span.text)},"
            f" {span.began:.2f} s</title></rect>"
        )
    shapes.append(f"<text x=0 y={bottom + 20}>call latency</text>")
    shapes.append(f"<text x=0 y={bottom + 36}>(1 ms at the bottom,</text>")
    shapes.append(f"<text x=0 y={bottom + 52}>10 s at the top)</text>")
    wrong = {id(call) for call in record.violation}
    calls = [call for call in record.calls if begin <= call.began <= end]
    slow = sorted(calls, key=lambda call: call.began - min(call.ended, 1e9))[:200]
    shown = [*calls[:: len(calls) // CALLS_SHOWN + 1], *slow]
    for call in [*shown, *(call for call in calls if id(call) in wrong)]:
        took = min(call.ended, record.seconds) - call.began
        share = (math.log10(max(took, 1e-3)) + 3) / 4
        above = bottom + 150 - 140 * min(max(share, 0), 1)
        kind = "unknown" if call.ended == math.inf else "bad" if id(call) in wrong else "call"
        x = LEFT + (call.began - begin) * scale
        shapes.append(f"<circle class={kind} cx={x:.1f} cy={above:.1f} r=1.6 />")
    return "".join([*shapes, "</svg>"])


_KINDS = {"crash": "down", "clock": "down", "pause": "stopped", "slow-disk": "stopped"}
"""The CSS class of each node fault. Other faults are drawn in the network row."""


@attrs.frozen
class _Call:
    """Adapts a recorded call to the `Timed` protocol."""

    asked: RecordedCall

    @property
    def began(self) -> float:
        return self.asked.began.time

    @property
    def ended(self) -> float:
        return self.asked.ended.time

    def __str__(self) -> str:
        return str(self.asked)


def page_path(given: str | Path) -> Path:
    """Return the absolute path of the timeline file.

    Raises:
        ConfigError: `given` is not a file name, or writing would overwrite an unrelated file, as
            with ``pytest --record test_jobs.py``.
    """
    if str(given).lower() in ("true", "1", "yes", "on", *_OFF):
        raise ConfigError(f"the timeline needs a file name such as run.html, not {str(given)!r}")
    path = absolute_path(given, "the file for the timeline")
    start = b""
    if path.is_file():
        with path.open("rb") as file:
            start = file.read(200)
    is_ours = start.startswith(b"<!doctype html>") and b"<title>trioraft: " in start
    if path.is_dir() or (start and not is_ours):
        raise ConfigError(f"{path} exists and is not a timeline: name a new file, such as run.html")
    return path


def write_record(cluster: RaftCluster[Any], error: BaseException | None) -> None:
    """Write the timeline of a cluster, if ``TRIORAFT_RECORD`` names a file."""
    page = os.environ.get(RECORD, "")
    if page.lower() not in _OFF:
        page_path(page).write_text(render([_record_of(cluster, error)], "Test cluster"))


def _record_of(cluster: RaftCluster[Any], error: BaseException | None) -> Record:
    record = Record(
        f"{len(cluster.node_ids)} nodes, seed {cluster.seed}",
        [*(f"node {node_id}" for node_id in cluster.node_ids), "network"],
        seconds=cluster.seconds,
    )
    for fault in cluster.incidents:
        kind = _KINDS.get(fault.kind)
        row = "network" if kind is None else f"node {fault.node_id}"
        record.spans.append(Span(row, str(fault), kind or "fault", fault.began, fault.ended))
    calls = [
        asked
        for history in cluster.histories.values()
        for asked in (*history.asked, *history.transactions.values())
    ]
    record.calls = [_Call(asked) for asked in sorted(calls, key=lambda asked: asked.began)]
    if error is not None:
        record.complaint = str(error)
        wrong = [] if not isinstance(error, PropertyViolation) else cluster.history.wrong
        record.violation = [_Call(asked) for asked in wrong] or record.calls[-1:]
    return record
