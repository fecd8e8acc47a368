"""A mutation fuzzer for the parsers of network input, files and users' text.

Each round corrupts valid input for each target, as bytes or as a structured value, and then fixes
its checksums, so that the corruption reaches the parser. The parser may accept the input or raise
its documented error. Any other error, or excessive memory or CPU time, is a finding. So is an
accepted command or message that stops a replica or makes it diverge. Run it from the project root::

    python -m tests.tools.fuzz --minutes 10

It prints the share of inputs that each target has accepted. The exit status is 1 if there are
findings. `--seed`, `--round` and `--target` replay one.

The QUIC targets check less. The listener catches every error of a datagram by design, so they find
only leaked connections and excessive memory or time. Their keys are random, so a replay is inexact.

- `mutations`: corrupts bytes, text and values.
- `runner`: `Target`, and one round of it.
- `formats`, `files`, `objects`, `text`, `servers`: the targets, which `targets` collects.
"""
