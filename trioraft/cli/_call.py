"""``trioraft call``: calls a command or query of any replicated object, without its class."""

from __future__ import annotations

from argparse import Namespace

from .._errors import (
    CommandFailedError,
    ConfigError,
    QueryFailedError,
    QuotaExceededError,
    ResultError,
    WireError,
)
from ..replicated import Replicated, call_by_name
from ._client import bounded, open_object
from ._connect import QUOTA_ADVICE
from ._output import EXIT_PROBLEM, finish, print_error
from ._values import parse_arguments, print_value, to_json


async def run(options: Namespace) -> int:
    args, kwargs = parse_arguments(options.values or [])
    async with open_object(options, Replicated, seconds=options.timeout) as proxy:
        try:
            with bounded(options.timeout, is_write=True):
                result = await call_by_name(proxy, options.method, args, kwargs)
        except (TypeError, WireError) as error:
            raise ConfigError(str(error)) from None
        except (CommandFailedError, QueryFailedError, QuotaExceededError, ResultError) as error:
            failure = {
                "class": getattr(error, "class_name", type(error).__name__),
                "text": getattr(error, "text", str(error)),
            }
            text = f"{options.method}() raised {failure['class']}: {failure['text']}"
            notes = "".join(f" ({note})" for note in getattr(error, "__notes__", ()))
            text += QUOTA_ADVICE * (failure["class"] == QuotaExceededError.__name__)
            print_error(text + notes, error)
            return finish(options, {"result": None, "error": failure}, [], EXIT_PROBLEM)
    if result is not None and not options.json:
        print_value(result)
    return finish(options, {"result": to_json(result), "error": None}, [])
