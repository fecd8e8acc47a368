"""Writes the results of ``bench.py --peers`` into docs/performance.md, and draws its plots.

Only text between markers such as ``<!-- systems -->`` and ``<!-- end of systems -->`` is replaced.

The plots are SVG with a transparent background and mid-tone colors, so that they are readable on
light and dark pages.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from html import escape
from pathlib import Path
from typing import Any

import attrs

PARTS = ("systems", "scale", "steps")
_WIDTH, _LABEL, _BARS = 720, 160, 380
"""The widths in pixels of a plot, its labels, and its longest bar."""
_ROW, _BAR, _TITLE = 24, 14, 34
_TEXT, _OWN, _OTHER = "#7d7d7d", "#d9702b", "#4b8fc0"
_MILLISECONDS = (0.1, 1000.0)


class Page:
    """A Markdown page with generated sections."""

    def __init__(self, path: Path, parts: Sequence[str] = PARTS) -> None:
        self._path = path
        for part in parts:
            if not self.has(part):
                raise SystemExit(f"error: {path} lacks the markers {_begin(part)} {_end(part)}")

    def has(self, part: str) -> bool:
        """Return whether the page has the markers of a section."""
        text = self._path.read_text()
        return 0 <= text.find(_begin(part)) < text.find(_end(part))

    def write(self, result: dict[str, Any], **parts: str) -> None:
        """Replace the generated sections, and write the plots next to the page."""
        self.replace(**parts)
        for name, plot in (("writes", draw_writes(result)), ("latency", draw_latency(result))):
            self._path.with_name(f"{self._path.stem}_{name}.svg").write_text(plot)

    def replace(self, **parts: str) -> None:
        """Replace generated sections."""
        text = self._path.read_text()
        for part, content in parts.items():
            before, _, rest = text.partition(_begin(part))
            after = rest.partition(_end(part))[2]
            text = f"{before}{_begin(part)}\n\n{content.strip()}\n\n{_end(part)}{after}"
        self._path.write_text(text)


def _begin(part: str) -> str:
    return f"<!-- {part} -->"


def _end(part: str) -> str:
    return f"<!-- end of {part} -->"


def markdown(rows: Sequence[Sequence[str]]) -> str:
    """Format a Markdown table. The first row is the header."""
    head, *others = (f"| {' | '.join(row)} |".replace("\n", "<br>") for row in rows)
    return "\n".join((head, "|---" * len(rows[0]) + "|", *others))


# --- plots ----------------------------------------------------------------------------------------


@attrs.frozen
class Bar:
    """A row of a plot. Positions are from 0 to 1."""

    system: dict[str, Any]
    end: float
    text: str
    start: float = 0.0


def draw_writes(result: dict[str, Any]) -> str:
    """Return a panel of bars for each load with many clients."""
    panels = []
    for load in ("64 in flight", "500 in flight", "500 on 500 groups"):
        found = _with_load(result, load)
        most = max((loads["per_second"] for _, loads in found), default=1)
        bars = [
            Bar(system, loads["per_second"] / most, f"{loads['per_second']:,.0f}")
            for system, loads in found
        ]
        panels.append((f"{load}: writes per second", bars))
    return _draw("Writes per second", panels)


def draw_latency(result: dict[str, Any]) -> str:
    """Return a plot with a bar from p50 to p99 for each system."""
    bars = [
        Bar(
            system,
            start=_place(loads["p50_ms"]),
            end=_place(loads["p99_ms"]),
            text=f"{loads['p50_ms']:.2f} to {loads['p99_ms']:.2f} ms",
        )
        for system, loads in _with_load(result, "1 in sequence")
    ]
    title = "1 in sequence: write latency, p50 to p99 (log scale)"
    return _draw("Write latency", [(title, bars)])


def _with_load(result: dict[str, Any], load: str) -> list[tuple[dict[str, Any], dict[str, float]]]:
    """Return the systems that were measured under a load, without the baseline."""
    return [
        (system, system["loads"][load])
        for system in result["systems"]
        if load in system["loads"] and system["name"] != "floor"
    ]


def _place(milliseconds: float) -> float:
    low, high = map(math.log, _MILLISECONDS)
    return min(1.0, max(0.0, (math.log(milliseconds) - low) / (high - low)))


def _draw(name: str, panels: Sequence[tuple[str, Sequence[Bar]]]) -> str:
    parts, y = [], 0
    for title, bars in panels:
        parts.append(f'<text class="title" x="0" y="{y + 20}">{escape(title)}</text>')
        y += _TITLE
        for bar in bars:
            parts.append(_row(bar, y))
            y += _ROW
    y += _ROW
    legend = "filled: synced before acknowledging; outline: not synced"
    parts.append(f'<text x="{_LABEL}" y="{y - 4}">{legend}</text>')
    style = f"text {{ font: 14px sans-serif; fill: {_TEXT} }} .title {{ font-weight: bold }}"
    body = "\n".join(parts)
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH} {y}" role="img">\n'
        f"<title>{escape(name)}</title>\n<style>{style}</style>\n{body}\n</svg>\n"
    )


def _row(bar: Bar, y: int) -> str:
    x, end = (round(_LABEL + part * _BARS, 1) for part in (bar.start, bar.end))
    colour = _OWN if bar.system["name"] == "trioraft" else _OTHER
    opacity = 1 if bar.system["is_synced"] else 0
    middle = y + _BAR - 2
    return (
        f'<text x="{_LABEL - 8}" y="{middle}" text-anchor="end">{escape(bar.system["name"])}</text>'
        f'<rect x="{x}" y="{y}" width="{max(end - x, 2):.1f}" height="{_BAR}" stroke="{colour}"'
        f' fill="{colour}" fill-opacity="{opacity}"/>'
        f'<text x="{end + 8}" y="{middle}">{escape(bar.text)}</text>'
    )
