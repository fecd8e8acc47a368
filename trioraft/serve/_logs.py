"""The log output of ``trioraft serve``: text, or one JSON object per line."""

from __future__ import annotations

import json
import logging
from datetime import UTC, datetime
from typing import Any

from .._types import NodeId


class JsonFormatter(logging.Formatter):
    """Formats a record as one line of ASCII, whatever its message contains."""

    def __init__(self, node_id: NodeId) -> None:
        super().__init__()
        self._node_id = node_id

    def format(self, record: logging.LogRecord) -> str:
        fields: dict[str, Any] = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "node": self._node_id,
            "message": record.getMessage(),
            "event": getattr(record, "trioraft_kind", None),
            "group": getattr(record, "trioraft_group", None),
            "group_name": getattr(record, "trioraft_group_name", None),
        }
        if record.exc_info:
            fields["exception"] = record.exc_text or self.formatException(record.exc_info)
        return json.dumps({name: value for name, value in fields.items() if value is not None})


def configure_logging(level: str, form: str, node_id: NodeId) -> None:
    """Send all records and warnings to standard error."""
    handler = logging.StreamHandler()
    text = logging.Formatter("%(asctime)s %(levelname)-7s %(name)s: %(message)s")
    handler.setFormatter(JsonFormatter(node_id) if form == "json" else text)
    # A module in `objects` may have configured logging when it was imported.
    logging.basicConfig(level=level.upper(), handlers=[handler], force=True)
    # aioquic logs each protocol error and each close, so anyone could flood the log.
    logging.getLogger("quic").setLevel(logging.ERROR)
    logging.captureWarnings(capture=True)
