"""The arguments and the output of ``backup`` and ``restore``."""

from __future__ import annotations

import os
import shlex
import sys
from argparse import Namespace
from collections.abc import Mapping
from contextlib import AsyncExitStack, suppress
from datetime import UTC, datetime
from typing import Any, Final

import trio

from ..._discovery import split_addresses
from ..._errors import ConfigError, StorageError
from ..._paths import expand_home
from ..._tasks import beside
from ..._types import GroupId
from ...client import PLACED_IDS
from ...storage import FileStorage, WalStorage
from ...transport import parse_address
from ...wire import GroupCopy
from .._connect import connect, dial_peers, target_of
from .._floor import choose_floor, floor_lines
from .._output import (
    EXIT_OK,
    EXIT_PROBLEM,
    EXIT_UNUSABLE,
    CommandError,
    counted,
    errors_as_json,
    finish,
    nodes,
    position,
    print_error,
    print_stderr,
    progress,
    size,
)
from .._recover import IN_DOUBT, directories_of
from .._s3 import local_sources, local_target
from ._back_up import back_up
from ._contents import BackupFile, Contents, read_contents
from ._restore import gaps_of, labels, lacks, make_cluster, name_groups

_PROGRESS_INTERVAL: Final = 5.0


async def _log_progress() -> None:
    """Print the progress line periodically, where no terminal shows it and no program parses it."""
    started = trio.current_time()
    while not (sys.stderr.isatty() or errors_as_json.get()):
        await trio.sleep(_PROGRESS_INTERVAL)
        print_stderr(f"[{trio.current_time() - started:,.0f} s] {progress.latest or 'starting'}")


async def back_up_groups(options: Namespace) -> int:
    if options.verify:
        if options.address or options.group or options.stale or options.local:
            raise ConfigError("--verify takes only files: trioraft backup --verify FILE...")
        return await verify_files(options)
    _read_positionals(options)
    async with beside(_log_progress), AsyncExitStack() as stack:
        target = await stack.enter_async_context(local_target(options.file))
        first = await stack.enter_async_context(connect(options))
        outcome = await back_up(
            first,
            target,
            dial=None if options.local else await dial_peers(options, first),
            groups=options.group,
            stale=options.stale,
            patience=options.timeout,
        )
        names, total = outcome.names, target.stat().st_size
    for group_id, error in outcome.missing.items():
        print_error(f"group {_label(group_id, names)} is not in the backup: {error}")
    for node_id, error in outcome.unreachable.items():
        text = f"node {node_id} is unreachable, and may hold groups that the backup lacks"
        print_error(f"{text}: {error}. Start it or, if it is gone for good, run forget-node")
    if outcome.cut_error is not None:
        print_error(f"cannot take a consistent cut: {outcome.cut_error}. Run the backup again")
    outside_cut = [] if outcome.is_cut else outcome.exchanging
    lines = [
        *(_line(copy, names) for copy in outcome.copies),
        *_deleted(outcome.deleted, names),
        f"{options.file}: {counted(len(outcome.copies), 'group')}, {size(total)}",
        *_no_cut(outside_cut, names),
    ]
    if outside_cut and outcome.is_cut is None:
        lines.append("For a consistent cut, back up without --group, --local and --stale.")
    if not outcome.is_complete:
        gaps = lacks(
            [*outcome.missing], outcome.unreachable, names, outside_cut if outcome.cut_error else ()
        )
        lines.append(f"INCOMPLETE: it lacks {gaps}")
    document = {
        "file": options.file,
        "bytes": total,
        "complete": outcome.is_complete,
        "groups": [_row(copy, names) for copy in outcome.copies],
        "missing": [
            {"group": group_id, "name": names.get(group_id), "error": str(error)}
            for group_id, error in outcome.missing.items()
        ],
        "unreachable": [
            {"node": node_id, "error": str(error)} for node_id, error in outcome.unreachable.items()
        ],
        "deleted": outcome.deleted,
        "outside_cut": outside_cut,
    }
    return finish(options, document, lines, EXIT_OK if outcome.is_complete else EXIT_PROBLEM)


def _read_positionals(options: Namespace) -> None:
    """Set `options.node` and `options.file` from ``[ADDRESS] FILE``."""
    if options.address is None:
        raise ConfigError("give a file: trioraft backup [ADDRESS] FILE")
    if options.file is None:
        if _is_address(word := options.address):
            raise ConfigError(
                f"{word} looks like an address. If it is a file, write ./{word}. Otherwise add one:"
                " trioraft backup ADDRESS FILE"
            )
        options.file = expand_home(word, "FILE")
    elif options.node in (None, options.address, os.environ.get("TRIORAFT_NODE")):
        options.node = options.address
    else:
        raise ConfigError("give the node either as ADDRESS or with --node")
    if options.file == "-":
        raise ConfigError(
            "a backup cannot go to standard output, because it is not written in order: give a"
            " file or s3://BUCKET/NAME. It is compressed already"
        )
    if options.local and len(target_of(options).addresses) > 1:
        raise ConfigError("--local needs the address of one node: pass it with --node")


def _is_address(text: str) -> bool:
    with suppress(ConfigError):
        return bool([parse_address(each) for each in split_addresses(text)])
    return False


async def verify_files(options: Namespace) -> int:
    try:
        async with beside(_log_progress), local_sources(options.verify) as paths:
            contents = await read_contents(paths)
    except StorageError as error:  # `main` would take it for the error of a node
        raise CommandError(str(error), EXIT_UNUSABLE, error) from error
    names, outside_cut = contents.names, contents.outside_cut(contents.sources)
    lines = [
        *(_line(copy, names) for copy in contents.copies),
        *_deleted(contents.deleted, names),
        *map(_summary, options.verify, contents.files),
        *_unnamed(contents),
        *_no_cut(outside_cut, names),
    ]
    if not contents.is_complete:
        lines.append(f"INCOMPLETE: it lacks {gaps_of(contents)}")
    elif contents.is_cluster_wide:
        lines.append("All checksums match, and no group is missing.")
    else:
        lines.append(
            "All checksums match. The backup is of single nodes or chosen groups, so the cluster"
            " may have had other groups."
        )
    document = {
        "files": [
            {"file": name, "bytes": file.size, "time": file.head.time / 1000}
            for name, file in zip(options.verify, contents.files, strict=True)
        ],
        "cluster_id": contents.cluster_id,
        "complete": contents.is_complete,
        "cluster_wide": contents.is_cluster_wide,
        "groups": [_row(copy, names) for copy in contents.copies],
        "missing": [{"group": each, "name": names.get(each)} for each in contents.missing],
        "unreachable": [{"node": node_id} for node_id in contents.unreachable],
        "deleted": contents.deleted,
        "outside_cut": outside_cut,
    }
    return finish(options, document, lines, EXIT_OK if contents.is_complete else EXIT_PROBLEM)


async def restore(options: Namespace) -> int:
    targets = directories_of(options.into)
    files = [options.file, *options.more_files]
    async with beside(_log_progress), local_sources(files) as paths:
        contents = await read_contents(paths)
        restored = await make_cluster(
            contents,
            targets,
            cluster_id=options.cluster,
            groups=options.group,
            members=dict(options.members),
            incomplete=options.incomplete,
            floor=choose_floor(options, max(file.head.time for file in contents.files)),
            kind=FileStorage if options.file_storage else WalStorage,
        )
    cluster_id, names = restored.cluster_id, contents.names
    lines = [*map(_summary, files, contents.files), *_unnamed(contents)]
    if not contents.is_complete and not options.group:
        lines.append(f"Restored without {gaps_of(contents)}.")
    if outside_cut := contents.outside_cut(restored.members):
        lines += [*_no_cut(outside_cut, names), IN_DOUBT]
    lines += [
        f"group {group_id}: open it with add_group on {nodes(members)}"
        for group_id, members in restored.members.items()
        if group_id not in PLACED_IDS and len(members) < len(targets)
    ]
    for node_id, directory in targets.items():
        count = counted(sum(node_id in each for each in restored.members.values()), "group")
        lines.append(f"{directory}: node {node_id} of cluster {cluster_id!r}, with {count}")
    copies = [copy for copy in contents.copies if copy.key.group_id in restored.members]
    lines += [
        *floor_lines(restored.floor, (copy.last.index for copy in copies)),
        f"Start each node in its directory, with cluster_id={cluster_id!r}.",
        "With TLS, the old cluster's certificates are rejected: create a new authority first.",
        f"  trioraft certificates init DIR --cluster {shlex.quote(cluster_id)}",
        *(f"  trioraft certificates add-node DIR --node {node_id}" for node_id in targets),
    ]
    document = {
        "backup": options.file,
        "backups": files,
        "token_floor": restored.floor,
        "missing": contents.missing,
        "unreachable": contents.unreachable,
        "outside_cut": outside_cut,
        "old_cluster_id": contents.cluster_id,
        "cluster_id": cluster_id,
        "directories": targets,
        "groups": [
            {
                "group": group_id,
                "name": names.get(group_id),
                "last": position(contents.sources[group_id].copies[group_id].last),
                "nodes": members,
            }
            for group_id, members in restored.members.items()
        ],
    }
    return finish(options, document, lines)


def _label(group_id: GroupId, names: Mapping[GroupId, str]) -> str:
    return f"{group_id} ({names[group_id]})" if group_id in names else str(group_id)


def _line(copy: GroupCopy, names: Mapping[GroupId, str]) -> str:
    label = _label(copy.key.group_id, names)
    return f"group {label}: up to {copy.last}, {size(copy.snapshot_bytes)}"


def _row(copy: GroupCopy, names: Mapping[GroupId, str]) -> dict[str, Any]:
    group_id = copy.key.group_id
    return {
        "group": group_id,
        "name": names.get(group_id),
        "class": copy.class_name or None,
        **position(copy.last),
        "bytes": copy.snapshot_bytes,
    }


def _deleted(group_ids: list[GroupId], names: Mapping[GroupId, str]) -> list[str]:
    return [f"Deleted during the backup: {labels(group_ids, names)}"] if group_ids else []


def _no_cut(group_ids: list[GroupId], names: Mapping[GroupId, str]) -> list[str]:
    text = (
        f"Not a consistent cut: the messages and transactions of {name_groups(group_ids, names)}"
        " may not match those of other groups."
    )
    return [text] if group_ids else []


def _unnamed(contents: Contents) -> list[str]:
    found = [each for each in contents.sources if each in PLACED_IDS and each not in contents.names]
    text = "No group directory in the backup lists these groups, so they have no name any more"
    return [f"{text}: {labels(found, {})}"] if found else []


def _summary(name: str, file: BackupFile) -> str:
    count = counted(len(file.copies.keys() - {*file.gaps.deleted}), "group")
    text = f"{name}: {count} of cluster {file.head.cluster_id!r}, {size(file.size)}"
    with suppress(ValueError, OverflowError, OSError):  # the node's clock may have been wrong
        text += f", from {datetime.fromtimestamp(file.head.time // 1000, UTC):%Y-%m-%d %H:%M} UTC"
    return text
