"""Runs code with top-level ``await``, inside ``async with trioraft.connect() as cluster``.

Each line of input is a piece of code in JSON. Each line of output is what it has printed.
"""

import ast
import asyncio
import inspect
import io
import json
import sys
from contextlib import redirect_stdout

import trioraft


async def main():
    async with trioraft.connect() as cluster:
        names = {"__name__": "__main__", "trioraft": trioraft, "cluster": cluster}
        while line := await asyncio.to_thread(sys.stdin.readline):
            code = compile(json.loads(line), "<page>", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
            with redirect_stdout(io.StringIO()) as printed:
                if inspect.isawaitable(result := eval(code, names)):
                    await result
            print(json.dumps(printed.getvalue()), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
