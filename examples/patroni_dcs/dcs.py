"""Patroni with a trioraft `Map` as its distributed configuration store (DCS), in place of etcd.

    python dcs.py patroni patroni.yml
    python dcs.py patronictl -c patroni.yml list

The primary renews a key with a ttl, and a replica may promote once that key is gone. So every
operation must end within `retry_timeout`: that leaves a primary which cannot reach trioraft the
time to demote itself first.
"""

from __future__ import annotations

import json
import logging
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from importlib.metadata import entry_points
from typing import Any

from patroni import dcs
from patroni.exceptions import DCSError, PatroniFatalException

import trioraft
from trioraft.objects import Map

logger = logging.getLogger("patroni.dcs.trioraft")

KEYS_MAX = 1000


class Trioraft(dcs.AbstractDCS):
    def __init__(self, config: dict[str, Any], mpp: Any) -> None:
        super().__init__(config, mpp)
        if mpp.is_enabled():
            raise PatroniFatalException("this DCS does not support Citus: remove `citus`")
        self.set_ttl(config.get("ttl", 30))
        self.set_retry_timeout(config.get("retry_timeout", 10))
        self._group = config.get("group", "patroni")
        self._map: Any = None

    @property
    def ttl(self) -> int:
        return self._ttl

    def set_ttl(self, ttl: int) -> None:
        self._ttl = int(ttl)

    def set_retry_timeout(self, retry_timeout: int) -> None:
        self._retry_timeout = retry_timeout

    @contextmanager
    def _keys(self) -> Iterator[Any]:
        """Yield the map, with one deadline for the block. Failures raise `DCSError`."""
        try:
            with trioraft.blocking.timeout(self._retry_timeout):
                # Not in `__init__`: Patroni retries its first read, so it can start in an outage.
                if self._map is None:
                    self._map = trioraft.blocking.connect().open(self._group, Map)
                    if not self._ctl:
                        threading.Thread(target=self._wake_on_changes, daemon=True).start()
                yield self._map
        except (trioraft.RaftError, TimeoutError) as error:
            logger.error("trioraft: %s", error)
            raise DCSError(str(error)) from error

    # --- reading ----------------------------------------------------------------------------------

    def _load_cluster(self, path: str, loader: Callable[[str], Any]) -> Any:
        return loader(path)

    def _mpp_cluster_loader(self, path: str) -> dict[int, dcs.Cluster]:
        raise NotImplementedError

    def _postgresql_cluster_loader(self, path: str) -> dcs.Cluster:
        with self._keys() as keys:
            page, more = keys.scan(path, limit=KEYS_MAX)
        if more is not None:  # a second page would show a later moment
            raise DCSError(f"the keys under {path} exceed one page: delete those of other programs")
        texts = {key: text for key, text, _ in page}
        versions = {key: version for key, _, version in page}

        def parse(key: str, kind: Any) -> Any:
            return kind.from_node(versions[key], texts[key]) if key in texts else None

        members = {
            name: dcs.Member.from_node(version, name, None, text)
            for key, text, version in page
            if (name := key.removeprefix(self.members_path)) != key
        }
        leader = None
        if name := texts.get(self.leader_path):
            member = members.get(name, dcs.Member(-1, name, None, {}))  # its key can expire first
            leader = dcs.Leader(versions[self.leader_path], None, member)
        return dcs.Cluster(
            initialize=texts.get(self.initialize_path),
            config=parse(self.config_path, dcs.ClusterConfig),
            leader=leader,
            status=dcs.Status.from_node(texts.get(self.status_path)),
            members=list(members.values()),
            failover=parse(self.failover_path, dcs.Failover),
            sync=parse(self.sync_path, dcs.SyncState) or dcs.SyncState.empty(),
            history=parse(self.history_path, dcs.TimelineHistory),
            failsafe=json.loads(texts.get(self.failsafe_path, "null")),
        )

    def _wake_on_changes(self) -> None:
        """Patroni also polls, so a change that is missed here only delays it by `loop_wait`."""
        while True:
            with suppress(trioraft.RaftError):
                for _ in self._map.watch(self.leader_path):
                    self.event.set()
            time.sleep(1)

    def watch(self, leader_version: int | None, timeout: float) -> bool:
        is_woken = self.event.wait(timeout)
        self.event.clear()
        return is_woken

    # --- the leader key ---------------------------------------------------------------------------
    # False means that another member has the key. `failsafe_mode` needs an outage to raise instead.

    def attempt_to_acquire_leader(self) -> bool:
        with self._keys() as keys:
            return self._claim(keys)

    def _update_leader(self, leader: dcs.Leader) -> bool:
        with self._keys() as keys:
            # Unlike a write, `touch` does not wake the replicas.
            if leader.name == self._name and keys.touch(self.leader_path, self.ttl, leader.version):
                return True
            return self._claim(keys)

    def _claim(self, keys: Any) -> bool:
        # The key can be ours already, after an attempt that timed out.
        owner, version = keys.find(self.leader_path) or (self._name, 0)
        return owner == self._name and bool(keys.put_if(self.leader_path, owner, version, self.ttl))

    def take_leader(self) -> bool:
        return bool(self._put(self.leader_path, self._name, ttl=self.ttl))

    def _delete_leader(self, leader: dcs.Leader) -> bool:
        with suppress(DCSError), self._keys() as keys:
            owner, version = keys.find(self.leader_path) or (None, 0)
            return owner == self._name and keys.delete(self.leader_path, version)
        return False

    # --- other keys, for which Patroni expects False after any failure ----------------------------

    def _put(self, key: str, text: str, version: int | None = None, ttl: int | None = None) -> int:
        """Return the key's new version, or 0."""
        with suppress(DCSError), self._keys() as keys:
            if version is None:
                return keys.put(key, text, ttl)
            return keys.put_if(key, text, version, ttl) or 0
        return 0

    def _delete(self, key: str, version: int | None = None) -> bool:
        with suppress(DCSError), self._keys() as keys:
            return keys.delete(key, version)
        return False

    def delete_cluster(self) -> bool:
        with suppress(DCSError), self._keys() as keys:
            keys.delete_prefix(self.client_path(""))
            return True
        return False

    def initialize(self, create_new: bool = True, sysid: str = "") -> bool:
        return bool(self._put(self.initialize_path, sysid, 0 if create_new else None))

    def cancel_initialization(self) -> bool:
        return self._delete(self.initialize_path)

    def touch_member(self, data: dict[str, Any]) -> bool:
        return bool(self._put(self.member_path, json.dumps(data), ttl=self.ttl))

    def set_sync_state_value(self, value: str, version: int | None = None) -> int | bool:
        return self._put(self.sync_path, value, version) or False

    def delete_sync_state(self, version: int | None = None) -> bool:
        return self._delete(self.sync_path, version)

    def set_config_value(self, value: str, version: int | None = None) -> bool:
        return bool(self._put(self.config_path, value, version))

    def set_failover_value(self, value: str, version: int | None = None) -> bool:
        return bool(self._put(self.failover_path, value, version))

    def set_history_value(self, value: str) -> bool:
        return bool(self._put(self.history_path, value))

    def _write_status(self, value: str) -> bool:
        return bool(self._put(self.status_path, value))

    def _write_failsafe(self, value: str) -> bool:
        return bool(self._put(self.failsafe_path, value))

    def _write_leader_optime(self, last_lsn: str) -> bool:
        return bool(self._put(self.leader_optime_path, last_lsn))


def find_stores(config: Any = None) -> Iterator[tuple[str, type[dcs.AbstractDCS]]]:
    if config is None or "trioraft" in config:
        yield "trioraft", Trioraft


if __name__ == "__main__":
    if sys.argv[1:2] not in (["patroni"], ["patronictl"]):
        sys.exit("usage: dcs.py {patroni,patronictl} [ARGUMENT ...]")
    dcs.iter_dcs_classes = find_stores  # Patroni has no plugins, and searches only its own package
    entry_points(group="console_scripts")[sys.argv.pop(1)].load()()
