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
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeVar
from urllib.parse import urlsplit

import trio

from .._errors import ConfigError, StorageError
from ._output import RefusedError, print_stderr, progress

if TYPE_CHECKING:
    from obstore.store import S3Store

T = TypeVar("T")

PART_BYTES: Final = 8 << 20
_PARTS_MAX: Final = 10_000  # a limit of S3
_PARTS_IN_FLIGHT: Final = 4
_RETRIES: Final = 5

_URL: Final = re.compile(r"s3://([A-Za-z0-9._-]+)/(.+)", re.IGNORECASE)
_ENDPOINTS: Final = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
_KEYS: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_ROLES: Final = (
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
)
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
    for name in (*_KEYS, "AWS_SESSION_TOKEN"):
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
        urlsplit(url)  # checks the brackets of an IPv6 address
    except ValueError:
        return False
    return bool(re.fullmatch(r"https?://[\w.\[\]:-]+(/[\w./-]*)?", url, re.ASCII))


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
        self._store = self._open(found[1])

    def _open(self, bucket: str) -> S3Store:
        try:
            from obstore.exceptions import BaseError
            from obstore.store import S3Store
        except ImportError:
            raise ConfigError("s3:// needs an extra: pip install 'trioraft[s3]'") from None
        try:
            return S3Store(
                bucket,
                config={"endpoint": self._endpoint} if self._endpoint else {},
                client_options={
                    "allow_http": urlsplit(self._endpoint or "").scheme == "http",
                    "timeout": timedelta(minutes=5),  # for one part
                    "read_timeout": timedelta(minutes=1),
                },
                retry_config={"max_retries": _RETRIES, "retry_timeout": timedelta(minutes=2)},
            )
        except (BaseError, ValueError):
            raise ConfigError("an AWS_ variable in the environment has an invalid value") from None

    async def _request(self, call: Callable[[], T]) -> T:
        """Run a call of the library in a thread, since its coroutines need asyncio."""
        from obstore.exceptions import AlreadyExistsError, BaseError

        try:
            return await trio.to_thread.run_sync(call, abandon_on_cancel=True)
        except AlreadyExistsError:
            raise StorageError("exists", self.url, _EXISTS) from None
        except (BaseError, OSError, ValueError) as error:
            raise self._explain(str(error)) from None

    def _explain(self, text: str) -> StorageError:
        code = found[1] if (found := re.search(r"<Code>(\w{1,64})</Code>", text)) else ""
        if code == "NoSuchKey":
            return StorageError("missing", self.url, "the bucket has no such object")
        if code:
            reason = _REASONS.get(code, f"the server rejected the request with {code}")
        elif "redirect" in text:
            reason = _REGION
        elif not os.environ.get(_KEYS[0]) and self._name not in text:
            reason = f"found no credentials: set {' and '.join(_KEYS)}, or give this host a role"
        else:
            status = re.search(r"status code: (\d{3})", text)
            what = f"responds with HTTP status {status[1]}" if status else "cannot be reached"
            reason = (
                f"{self._endpoint or 'AWS'} {what}: check the network, its certificate, AWS_REGION"
                " and AWS_ENDPOINT_URL"
            )
        return StorageError("s3", self.url, reason)

    async def _look_up(self) -> tuple[int, str | None]:
        """Return the size and the ETag."""
        # NB: not HEAD, whose errors have no body that tells a missing bucket from a missing object.
        meta = await self._request(lambda: self._store.get(self._name).meta)
        return meta["size"], meta["e_tag"]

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
        put = partial(
            self._store.put,
            self._name,
            path,
            # NB: a create-only write is sent in one piece, and so is held in memory.
            mode="create" if size <= PART_BYTES else "overwrite",
            chunk_size=max(PART_BYTES, size // _PARTS_MAX + 1),
            max_concurrency=_PARTS_IN_FLIGHT,
        )
        await self._request(put)

    async def download(self, path: str) -> None:
        size, tag = await self._look_up()

        def read(start: int) -> bytes:
            span = start, min(start + PART_BYTES, size)
            part = self._store.get(self._name, options={"range": span, "if_match": tag})
            return bytes(part.bytes())

        try:
            async with await trio.open_file(path, "xb") as file:
                for start in range(0, size, PART_BYTES):
                    progress(self.url, start)
                    await file.write(await self._request(partial(read, start)))
        except OSError as error:
            raise _local_error(self.url, error) from None
