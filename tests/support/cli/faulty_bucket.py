"""A minimal S3 server on loopback, whose uploads a test can make fail."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Bucket(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Request)
        self.objects = dict[str, bytes]()
        self.puts = list[Message]()
        """The headers of all uploads."""
        self.faults = list[Callable[["Request"], None]]()
        """Each handles one upload in place of the server."""


class Request(BaseHTTPRequestHandler):
    server: Bucket

    def log_message(self, *_: object) -> None:
        pass

    def respond(self, status: int, body: bytes = b"", **headers: str) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        for name, value in headers.items():
            self.send_header(name.replace("_", "-"), value)
        self.end_headers()
        self.wfile.write(body)

    def fail(self, status: int, code: str) -> None:
        self.respond(status, f"<Error><Code>{code}</Code></Error>".encode())

    def do_PUT(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.puts.append(self.headers)
        if self.server.faults:
            self.server.faults.pop(0)(self)
        elif "If-None-Match" in self.headers and self.path in self.server.objects:
            self.fail(412, "PreconditionFailed")
        else:
            self.server.objects[self.path] = body
            self.respond(200, ETag='"1"')

    def do_GET(self) -> None:
        """Send the whole object, which is smaller than any range that is asked for."""
        data = self.server.objects.get(self.path)
        headers = {"ETag": '"1"', "Last_Modified": "Mon, 01 Jan 2024 00:00:00 GMT"}
        if data is None:
            self.fail(404, "NoSuchKey")
        elif "Range" in self.headers:
            self.respond(206, data, Content_Range=f"bytes 0-{len(data) - 1}/{len(data)}", **headers)
        else:
            self.respond(200, data, **headers)


@contextmanager
def open_bucket() -> Iterator[Bucket]:
    with Bucket() as bucket:
        thread = threading.Thread(target=bucket.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield bucket
        finally:
            bucket.shutdown()
            thread.join()
