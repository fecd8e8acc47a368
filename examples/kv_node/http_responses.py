"""Maps the library's errors to HTTP responses.

Each error gets a status and a stable name, and reports whether a retry is safe.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from kv_node.http_server import Response, error_response
from trioraft import (
    BusyError,
    ChangeRefusedError,
    ConfigError,
    EntryTooLargeError,
    GroupExistsError,
    GroupNotFoundError,
    GroupStoppedError,
    NotLeaderError,
    OutcomeUnknownError,
    ProposalDroppedError,
    SnapshotError,
    TransferRefusedError,
)

_RETRY_AFTER = ("retry-after", "1")


async def respond(operation: Callable[[], Awaitable[Response]], seconds: float) -> Response:
    """Run an operation with a timeout, and turn its errors into responses."""
    try:
        with trio.fail_after(seconds):
            return await operation()
    except NotLeaderError as error:
        return _rejected("not-leader", str(error))
    except BusyError as error:
        return _rejected("busy", str(error))
    except ProposalDroppedError as error:
        return _rejected("dropped", str(error))
    except GroupStoppedError as error:
        if error.reason is None:  # the replica is being removed, or the node is stopping
            return error_response(404, "no-such-group", f"{error}, and nothing was done")
        return _rejected("group-stopped", f"{error}; try another node")
    except ChangeRefusedError as error:
        return error_response(409, "change-refused", str(error), kind=error.kind)
    except TransferRefusedError as error:
        return error_response(409, "transfer-refused", str(error), kind=error.kind)
    except GroupExistsError as error:
        return error_response(409, "group-exists", str(error))
    except SnapshotError as error:
        return error_response(409, "snapshot-failed", str(error))
    except GroupNotFoundError as error:
        return error_response(404, "no-such-group", str(error))
    except EntryTooLargeError as error:
        return error_response(413, "too-large", str(error))
    except ConfigError as error:
        return error_response(400, "bad-request", str(error))
    except OutcomeUnknownError as error:
        return _unknown(str(error), error.index, error.term)
    except trio.TooSlowError:
        return _unknown(
            f"no outcome within {seconds:g} s: the request may still be applied", None, None
        )


def _rejected(error: str, text: str) -> Response:
    return error_response(
        503,
        error,
        f"{text}. Nothing was done, so it is safe to retry",
        _RETRY_AFTER,
        may_be_applied=False,
    )


def _unknown(text: str, index: int | None, term: int | None) -> Response:
    return error_response(
        504,
        "outcome-unknown",
        f"{text}. Check the state before you retry",
        may_be_applied=True,
        index=index,
        term=term,
    )
