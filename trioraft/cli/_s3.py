"""``s3://bucket/name`` as the target or source of a backup, with the extra ``trioraft[s3]``.

A backup is written to a temporary file and then uploaded, or downloaded and then read, so that the
other code deals only with files. An object appears only once its upload is complete.

Errors never quote the server or the library. A response may repeat the signed request, which
includes the session token.
"""

from __future__ import annotations

import os
import re
import shutil
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeVar
from urllib.parse import urlsplit

import trio

from .._errors import ConfigError, StorageError
from ._output import RefusedError, print_stderr, progress

if TYPE_CHECKING:
    from obstore.store import ClientConfig, RetryConfig, S3Config, S3Store

T = TypeVar("T")

PART_BYTES: Final = 8 << 20
_PARTS_MAX: Final = 10_000  # a limit of S3
_PARTS_IN_FLIGHT: Final = 4
_RETRIES: Final = 5
"""For the first request, whose failure is more likely a wrong setting than an outage."""
_RETRY_SECONDS: Final = 120.0
_STALL_SECONDS: Final = 60.0
_RATE_MIN: Final = 16 << 10
"""Bytes per second. The library reports no progress within a request, so its timeout allows for a
link this slow.
"""

_URL: Final = re.compile(r"s3://([A-Za-z0-9._-]+)/(.+)", re.IGNORECASE)
_ENDPOINTS: Final = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
_KEYS: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_ROLES: Final = (
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
)
_REGIONS: Final = ("AWS_REGION", "AWS_DEFAULT_REGION")
_REGION: Final = "the bucket is in another region: set AWS_REGION"
_BAD_SESSION: Final = "the session token is invalid: check AWS_SESSION_TOKEN"
_REASONS: Final = {
    "NoSuchBucket": "the bucket does not exist: create it, or check its name",
    "InvalidAccessKeyId": "the server does not know the access key: check AWS_ACCESS_KEY_ID",
    "SignatureDoesNotMatch": "the secret key is wrong: check AWS_SECRET_ACCESS_KEY",
    "ExpiredToken": "the credentials have expired: renew AWS_SESSION_TOKEN",
    "AccessDenied": "access is denied: allow s3:ListBucket, s3:GetObject and, to back up,"
    " s3:PutObject",
    "AuthorizationHeaderMalformed": _REGION,
    "InvalidToken": _BAD_SESSION,
    "InvalidTokenId": _BAD_SESSION,
    "PermanentRedirect": _REGION,
    "RequestTimeTooSkewed": "this host's clock differs too much from the server's: set it",
    "PreconditionFailed": "the object was written by someone else meanwhile",
}
_EXISTS: Final = "the object already exists: choose another name, or move it"


def is_s3(text: str) -> bool:
    return text.lower().startswith("s3:/")


@asynccontextmanager
async def local_target(text: str) -> AsyncIterator[Path]:
    """Yield the file to write a backup to. For an S3 URL, upload it when the block ends normally.

    Raises:
        ConfigError: the URL or the environment is invalid, or the extra is not installed.
        StorageError: ``exists``: the object exists; ``s3``: a request failed. If the upload failed,
            the file is kept, and the message names it.

    *Cancellation:* during the upload, the file is kept.
    """
    if not is_s3(text):
        yield Path(text)
        return
    remote = _Object(text)
    await remote.reach()
    await remote.check_free()
    path = _make_directory() / "backup"
    try:
        yield path
    except BaseException:
        shutil.rmtree(path.parent, ignore_errors=True)
        raise
    kept = f"The backup is kept in {path}"
    try:
        await remote.upload(path)
    except StorageError as error:
        reason = str(error).removeprefix(f"{text}: ")
        raise StorageError(error.kind, text, f"not uploaded: {reason}. {kept}") from None
    except BaseException:
        print_stderr(f"trioraft: the upload was interrupted. {kept}")
        raise
    shutil.rmtree(path.parent, ignore_errors=True)


@asynccontextmanager
async def local_sources(texts: Sequence[str]) -> AsyncIterator[list[str]]:
    """Yield a file for each backup. S3 objects are downloaded for the duration of the block, and
    errors about one name its URL.

    Raises:
        ConfigError: as for `local_target`.
        StorageError: ``missing``: there is no such object; ``s3``: a request failed; ``io``.
    """
    remotes = [_Object(text) for text in dict.fromkeys(texts) if is_s3(text)]
    if not remotes:
        yield list(texts)
        return
    directory = _make_directory()
    paths = {remote.url: str(directory / f"{at}.backup") for at, remote in enumerate(remotes)}
    try:
        for remote in remotes:
            await remote.reach()
            await remote.download(paths[remote.url])
        yield [paths.get(text, text) for text in texts]
    except StorageError as error:
        for url, path in paths.items():
            if error.path == path:
                raise StorageError(error.kind, url, str(error).removeprefix(f"{path}: ")) from None
        raise
    except RefusedError as error:
        message = str(error)
        for url, path in paths.items():
            message = message.replace(path, url)
        raise RefusedError(message) from None
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def _make_directory() -> Path:
    try:
        return Path(tempfile.mkdtemp(prefix="trioraft-s3-"))
    except OSError as error:
        raise _local_error("the temporary directory", error) from None


def _local_error(path: str, error: OSError) -> StorageError:
    text = f"{error.strerror or error}: set TMPDIR to a directory with space for the whole backup"
    return StorageError("io", path, text)


def check_credentials(environ: Mapping[str, str]) -> None:
    """Raise `ConfigError` if there is half a key, or no source of credentials at all."""
    missing = [name for name in _KEYS if not environ.get(name)]
    # NB: the library ignores this variable, and would ask the metadata service regardless.
    has_role = environ.get("AWS_EC2_METADATA_DISABLED", "").lower() != "true" or any(
        map(environ.get, _ROLES)
    )
    if len(missing) == 1 or (missing and not has_role):
        raise ConfigError(f"S3 needs credentials: set {' and '.join(missing)}")
    for name in (*_KEYS, *_REGIONS, "AWS_SESSION_TOKEN", "AWS_TOKEN"):
        if not re.fullmatch(r"[ -~]*", environ.get(name, "")):
            raise ConfigError(f"{name} contains a line break or another invalid character")


def find_endpoint(environ: Mapping[str, str]) -> str | None:
    """Return the URL of a server other than AWS, or None.

    Raises:
        ConfigError: it is malformed. The message omits it, because it may include a password.
    """
    for name in filter(environ.get, _ENDPOINTS):
        if not _is_endpoint(environ[name]):
            raise ConfigError(f"{name} must be like https://HOST:PORT, without a user or password")
        return environ[name]
    return None


def _is_endpoint(url: str) -> bool:
    try:
        parts = urlsplit(url)  # checks the brackets of an IPv6 address
        if parts.port == 0 or not parts.hostname:
            return False
    except ValueError:
        return False
    return bool(re.fullmatch(r"https?://[\w.\[\]:-]+(/[\w./-]*)?", url, re.ASCII))


@contextmanager
def _without_variables(names: Collection[str]) -> Iterator[None]:
    """Hide variables from the library, which has no other way to ignore one."""
    hidden = {name: os.environ.pop(name) for name in names}
    try:
        yield
    finally:
        os.environ.update(hidden)


class _NoResponseError(StorageError):
    """A request got no response, so it may have taken effect."""


class _Object:
    """One object in a bucket."""

    def __init__(self, url: str) -> None:
        found = _URL.fullmatch(url)
        if not found or not url.isprintable() or {"", ".", ".."} & {*found[2].split("/")}:
            # The text is not shown, because people put keys into URLs.
            raise ConfigError("an S3 URL must name a bucket and an object: s3://BUCKET/NAME")
        self.url, self._name = url, found[2]
        check_credentials(os.environ)
        self._endpoint = find_endpoint(os.environ)
        self._bucket = found[1]
        self._store = self._open(PART_BYTES, is_first=True)

    def _open(self, in_flight: int, *, is_upload: bool = False, is_first: bool = False) -> S3Store:
        """Create a client for requests that move `in_flight` bytes at once. It sends nothing."""
        try:
            from obstore.exceptions import BaseError
            from obstore.store import S3Store
        except ImportError:
            raise ConfigError("s3:// needs an extra: pip install 'trioraft[s3]'") from None
        options: ClientConfig = {
            "allow_http": urlsplit(self._endpoint or "").scheme == "http",
            "timeout": timedelta(seconds=_STALL_SECONDS + in_flight / _RATE_MIN),
        }
        if not is_upload:  # NB: this timer also runs while a request's body is being sent
            options["read_timeout"] = timedelta(seconds=_STALL_SECONDS)
        config: S3Config = {"endpoint": self._endpoint} if self._endpoint else {}
        if os.environ.get("AWS_REQUEST_CHECKSUM_CALCULATION", "").lower() != "when_required":
            # A bucket with Object Lock rejects uploads without a checksum.
            config["checksum_algorithm"] = os.environ.get("AWS_CHECKSUM_ALGORITHM") or "sha256"
        # The library stops at whichever limit it reaches first.
        retries: RetryConfig = {
            "max_retries": _RETRIES if is_first else 10_000,
            "retry_timeout": timedelta(seconds=_RETRY_SECONDS),
        }
        variables = [name for name in os.environ if name.startswith("AWS_")]
        empty = {name for name in variables if not os.environ[name]}

        def build(*ignored: str) -> S3Store | None:
            used = config.copy()
            if "AWS_CHECKSUM_ALGORITHM" in ignored:
                used.pop("checksum_algorithm", None)
            with _without_variables({*empty, *ignored}), suppress(BaseError, ValueError):
                return S3Store(
                    self._bucket, config=used, client_options=options, retry_config=retries
                )
            return None

        if (store := build()) is None:
            wrong = next((name for name in variables if build(name)), "an AWS_ variable")
            raise ConfigError(f"{wrong} has an invalid value: correct it, or unset it")
        return store

    async def _request(self, call: Callable[[], T]) -> T:
        """Run a call of the library in a thread, since its coroutines need asyncio."""
        from obstore.exceptions import AlreadyExistsError, BaseError

        try:
            return await trio.to_thread.run_sync(call, abandon_on_cancel=True)
        except AlreadyExistsError:
            raise StorageError("exists", self.url, _EXISTS) from None
        except (BaseError, OSError, ValueError) as error:
            raise self._explain(str(error)) from None
        except trio.Cancelled:
            raise
        except BaseException as error:
            if type(error).__name__ != "PanicException":  # the class cannot be imported
                raise
            text = "the request is malformed: check AWS_ENDPOINT_URL and AWS_REGION"
            raise StorageError("s3", self.url, text) from None

    def _explain(self, text: str) -> StorageError:
        code = found[1] if (found := re.search(r"<Code>(\w{1,64})</Code>", text)) else ""
        if code == "NoSuchKey":
            return StorageError("missing", self.url, "the bucket has no such object")
        status = re.search(r"status code: (\d{3})", text)
        if code:
            reason = _REASONS.get(code, f"the server rejected the request with {code}")
        elif "redirect" in text:
            reason = _REGION
        elif not os.environ.get(_KEYS[0]) and self._name not in text:
            reason = f"found no credentials: set {' and '.join(_KEYS)}, or give this host a role"
        else:
            what = f"responds with HTTP status {status[1]}" if status else "cannot be reached"
            reason = (
                f"{self._endpoint or 'AWS'} {what}: check the network, its certificate, AWS_REGION"
                " and AWS_ENDPOINT_URL"
            )
        is_lost = not (code or status or reason == _REGION)
        return (_NoResponseError if is_lost else StorageError)("s3", self.url, reason)

    async def _look_up(self) -> tuple[int, str | None]:
        """Return the size and the ETag."""
        # NB: not HEAD, whose errors have no body that tells a missing bucket from a missing object.
        meta = await self._request(lambda: self._store.get(self._name).meta)
        return meta["size"], meta["e_tag"]

    async def reach(self) -> None:
        """Fail soon if the server is unreachable. Later requests are retried for longer."""
        try:
            await self._look_up()
        except _NoResponseError:
            raise
        except StorageError:
            pass  # the server is there, and the next request reports the error if it lasts
        self._store = self._open(PART_BYTES)

    async def check_free(self) -> None:
        try:
            await self._look_up()
        except StorageError as error:
            if error.kind != "missing":
                raise
        else:
            raise StorageError("exists", self.url, _EXISTS)

    async def upload(self, path: Path) -> None:
        await self.check_free()  # the backup may have taken hours
        size = (await trio.Path(path).stat()).st_size
        progress.show(f"uploading to {self.url}")
        part_bytes = max(PART_BYTES, size // _PARTS_MAX + 1)
        # NB: a create-only write is sent in one piece, and so is held in memory.
        can_create = size <= PART_BYTES and os.environ.get("AWS_CONDITIONAL_PUT") != "disabled"
        put = partial(
            self._open(min(size, part_bytes * _PARTS_IN_FLIGHT), is_upload=True).put,
            self._name,
            path,
            mode="create" if can_create else "overwrite",
            chunk_size=part_bytes,
            max_concurrency=_PARTS_IN_FLIGHT,
        )
        deadline = time.monotonic() + _RETRY_SECONDS
        while True:
            try:
                await self._request(put)
            except StorageError as error:
                failure = error
            else:
                return
            # After a lost response the write may have succeeded, and then a retry fails.
            with suppress(StorageError):
                if await self._has_content_of(path, size):
                    return
            # The library does not repeat a create-only write that was interrupted.
            if not isinstance(failure, _NoResponseError) or time.monotonic() >= deadline:
                raise failure
            await trio.sleep(1)
            await self.check_free()

    async def _has_content_of(self, path: Path, size: int) -> bool:
        """Compare the bytes, because an ETag is not a hash with encryption or several parts."""
        stored, tag = await self._look_up()
        if stored != size:
            return False
        async with await trio.open_file(path, "rb") as file:
            for start in range(0, size, PART_BYTES):
                if await self._read(start, size, tag) != await file.read(PART_BYTES):
                    return False
        return True

    async def _read(self, start: int, size: int, tag: str | None) -> bytes:
        def read() -> bytes:
            span = start, min(start + PART_BYTES, size)
            part = self._store.get(self._name, options={"range": span, "if_match": tag})
            return bytes(part.bytes())

        return await self._request(read)

    async def download(self, path: str) -> None:
        size, tag = await self._look_up()
        try:
            async with await trio.open_file(path, "xb") as file:
                for start in range(0, size, PART_BYTES):
                    progress(self.url, start)
                    await file.write(await self._read(start, size, tag))
        except OSError as error:
            raise _local_error(self.url, error) from None
