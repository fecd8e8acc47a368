"""Loading a configuration: sources, precedence, and errors with their places."""

from __future__ import annotations

import codecs
import re
import socket
from pathlib import Path

import pytest

from tests.support.serve.kit import MINIMAL, SHOP, load, rejection, write
from trioraft import GroupConfig, MultiRaftConfig, Rights, TlsConfig
from trioraft.objects import Counter, Election, Lock, Map, Queue, Set
from trioraft.serve import load_config

TOKEN = "0123456789abcdef"


def test_a_minimal_file():
    config = load()
    assert (config.node_id, config.cluster_id, config.nodes) == (1, "test", {1: "127.0.0.1:5001"})
    assert config.server.bind_addr == "127.0.0.1:5001"
    assert (config.manager, config.group) == (MultiRaftConfig(), GroupConfig())
    assert config.placement.objects == (Map, Set, Counter, Lock, Election, Queue)
    assert config.placement.quota == 1 << 30
    assert (config.tls, config.http, config.transport.insecure) == (None, None, False)


def test_overrides_beat_variables_which_beat_the_file():
    config = load(
        "[group]\nkeep_entries = 1\nsessions_max = 1\ncalls_max = 1\n",
        {"group.calls_max": 3},
        GROUP_SESSIONS_MAX="2",
        GROUP_CALLS_MAX="2",
        GROUP_KEEP_ENTRIES="",
    )
    assert config.group == GroupConfig(keep_entries=1, sessions_max=2, calls_max=3)
    sources = {key: source for key, _, source in config.settings}
    assert sources["group.keep_entries"].endswith("node.toml:6")
    assert sources["group.sessions_max"] == "TRIORAFT_GROUP_SESSIONS_MAX"
    assert (sources["group.calls_max"], sources["group.keep_bytes"]) == ("overrides", "default")


def test_variables_alone_say_the_same_as_a_file():
    in_file = load_config(
        write("""
            cluster_id = "test"
            node_id = 2
            data_dir = "data"
            insecure = true
            quota = "off"
            builtins = ["Map", "Lock"]
            nodes = {1 = "a:1", 2 = "[::1]:2"}
            clients.ops.may = ["read", "operate"]
            clients.stolen.may = []
            manager.election_timeout = 2
            placement = {replace_after = "10m", directory = [2]}
            storage.max_log_file_size = 1048576
            server.tcp_nodelay = false
        """),
        environ={},
    )
    variables = {
        "CLUSTER_ID": "test\r",
        "NODE_ID": " 2",
        "DATA_DIR": '"data"',
        "INSECURE": "yes",
        "QUOTA": "None",
        "BUILTINS": "map, lock",
        "NODES": "2 = [::1]:2,\n 1=a:1,",
        "CLIENTS": "ops=read+operate,stolen=",
        "MANAGER_ELECTION_TIMEOUT": "2000ms",
        "PLACEMENT_REPLACE_AFTER": "600",
        "PLACEMENT_DIRECTORY": "[2]",
        "STORAGE_MAX_LOG_FILE_SIZE": "1MiB",
        "SERVER_TCP_NODELAY": "off",
    }
    assert load_config(environ={f"TRIORAFT_{k}": v for k, v in variables.items()}) == in_file
    assert in_file.clients == {"ops": Rights({"read", "operate"}), "stolen": Rights(())}
    assert (in_file.placement.quota, in_file.placement.replace_after) == (None, 600)


def test_the_file_can_be_named_by_a_variable(monkeypatch):
    monkeypatch.setenv("TRIORAFT_CONFIG", str(write(MINIMAL, "etc/other.toml")))
    assert load_config().storage.base_dir == str(Path("etc/data").absolute())


@pytest.mark.parametrize(
    "save",
    [
        lambda text: codecs.BOM_UTF8 + text.encode(),
        lambda text: text.replace("\n", "\r\n").encode(),
        lambda text: text.replace("\n", "\r").encode(),
        lambda text: text.rstrip().encode(),
        lambda text: codecs.BOM_UTF16_LE + text.replace("\n", "\r\n").encode("utf-16-le"),
        lambda text: codecs.BOM_UTF16_BE + text.encode("utf-16-be"),
        lambda text: text.encode("utf-32"),
    ],
)
def test_a_file_as_editors_save_it(save):
    text = MINIMAL.replace("test", "Zürich")
    assert load_config(write(save(text))).cluster_id == "Zürich"
    assert rejection(load_config, write(save(text + "\n# note\nqouta = 1\n"))).startswith(
        "node.toml:7: "
    )


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (MINIMAL.encode("utf-16-le"), "node.toml is binary, or UTF-16 without a byte order mark"),
        (b"\n# Z\xfcrich\n", "node.toml:2: not valid UTF-8"),
        (b"#" * 300_000, "node.toml is larger than 256 KiB"),
        (b"a = " + b"[" * 5000, "nested too deeply"),
        (b"a = " + b"9" * 5000, "node.toml:1: not valid TOML"),
        (b"", "missing cluster_id, nodes, data_dir: add to node.toml, or set TRIORAFT_CLUSTER_ID"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_files_that_cannot_be_read(data, expected):
    assert expected in rejection(load_config, write(data))


def test_a_missing_file_is_an_error():
    assert rejection(load_config, "none.toml") == "cannot read none.toml: No such file or directory"


def test_paths(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    file = write(MINIMAL + 'tls_dir = "tls/node-{node_id}"\ntls.key = "~/key.pem"', "etc/node.toml")
    config = load_config(file)
    assert config.storage.base_dir == str(tmp_path / "etc/data")
    directory = tmp_path / "etc/tls/node-1"
    assert config.tls == TlsConfig(
        directory / "certificate.pem", tmp_path / "home/key.pem", directory / "authorities.pem"
    )
    config = load_config(file, environ={"TRIORAFT_DATA_DIR": "here"})
    assert config.storage.base_dir == str(tmp_path / "here")


@pytest.mark.parametrize(
    ("more", "expected"),
    [
        ("qouta = 1", "5: unknown key 'qouta': did you mean quota?"),
        ("log-level = 1", "5: unknown key 'log-level': did you mean log_level?"),
        ("peers = 1", "5: unknown key 'peers': did you mean nodes?"),
        ('tls = "x"', "5: unknown key 'tls': did you mean tls_dir?"),
        ("group = 1", "5: group must be a table"),
        ("[groups]\nx = 1", "5: unknown table 'groups': did you mean [group]?"),
        ("[group]\n\nsnapshot_entrys = 1", "7: .* did you mean snapshot_entries?"),
        ("election_timeout = 1", "5: .* did you mean election_timeout in [manager]?"),
        ("[group]\nelection_timeout = 1", "6: .* did you mean election_timeout in [manager]?"),
        ("[group]\nlog_level = 1", "6: .* did you mean log_level, above the first [table]?"),
        ('[storage]\nbase_dir = "x"', "6: .* did you mean data_dir, above"),
        ('builtins = [\n"Map", # ]\n"Set"]\nx.y = 1', "8: unknown table 'x'"),
        ('builtins = [\n"Map",\n"Sett",\n]', "5: builtins: 'Sett' is unknown: did you mean Set?"),
        ('listen = """\nqouta = 1"""', "5: listen: "),
        ('log_format = "jsno"', "5: log_format: 'jsno' is unknown: did you mean json?"),
        ("[group]\ncalls_max = 0", "6: group.calls_max: must be a whole number from 1 to"),
        ('[group]\nkeep_bytes = "5s"', "6: group.keep_bytes: expected bytes"),
        ("manager.forward_timeout = nan", "5: manager.forward_timeout: must be a number of sec"),
        ("quota = 0", "5: quota: .*from 1 to"),
        ('[manager]\nheartbeat_interval = "1s"', "6: manager.heartbeat_interval: .*election"),
        ('[clients.a]\nmay = []\n[clients.b]\nmay = ["reads"]', "8: .* did you mean read?"),
        ("[clients.a]\n\nmya = []", "7: clients: client 'a': unknown key 'mya': did you mean may?"),
        ('tls.key = "k"', "5: tls.key: TLS also needs tls.certificate and tls.authorities"),
        ('listen = "*:5001"', "5: listen: .* not a loopback address.* set tls_dir"),
        ('http = "*:8001"', "5: http: .* not a loopback address.* TRIORAFT_HTTP_TOKEN"),
        ("http = 8001", '5: http: expected an address such as "127.0.0.1:8001"'),
        ('[http]\naddress = "x"', "5: http: expected an address"),
        ('http_pages.2 = "javascript:1"', "5: http_pages: a node's page must be a URL"),
        (
            "[manager]\nelection_timeout = 5s",
            '6: not valid TOML: .* put text in quotes, as in "5s"',
        ),
        ("insecure = yes", "5: not valid TOML: .* quotes"),
        ("```", "5: not valid TOML: .* remove the Markdown fence"),
        ("listen: x", "5: not valid TOML: .*`key = value`"),
        ("listen = \u201cx\u201d", "5: not valid TOML: .* straight quotes"),
        (r'tls_dir = "C:\Users"', "5: not valid TOML: .* single quotes"),
        ("node_id = 2", "5: not valid TOML: .* already defined"),
    ],
)
def test_an_error_in_the_file_has_its_line(more, expected):
    pattern = ".*".join(map(re.escape, f"node.toml:{expected}".split(".*")))
    assert re.match(pattern, rejection(load, more))


def test_a_key_below_the_table_of_nodes_is_explained():
    file = write('[nodes]\n1 = "a:1"\ndata_dir = "data"')
    assert re.match(
        r"node.toml:3: nodes: .* above the first \[table\]", rejection(load_config, file)
    )


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("DATADIR", "x", "unknown variable: did you mean TRIORAFT_DATA_DIR?"),
        ("TOKEN", "x", "did you mean TRIORAFT_HTTP_TOKEN?"),
        ("PORT", "5001", "did you mean TRIORAFT_LISTEN?"),
        ("ELECTION_TIMEOUT", "1", "did you mean TRIORAFT_MANAGER_ELECTION_TIMEOUT?"),
        ("SERVER_BIND_ADDR", "x", "did you mean TRIORAFT_LISTEN?"),
        ("INSECURE", "ja", "expected true or false"),
        ("NODES", "a:1,b:2", "expected ID=VALUE pairs"),
        ("NODES", "1=a:1,01=b:2", "node 1 appears twice"),
        ("NODES", "1=a:1,2=A:1", "each node needs an address of its own"),
        ("NODES", "1=a", "'a' is not an address"),
        ("NODES", "1=10.0.0.1:5001", "not a loopback address"),
        ("NODE_ID", "0", "a node id is a whole number from 1"),
        ("NODE_ID", "7", "`nodes` lists 1, but not 7"),
        ("CLUSTER_ID", "x" * 999, "a cluster id is printable text"),
        ("HTTP_TOKEN", "", "not empty"),
        ("DATA_DIR", "~nobody-at-all/x", "home directory"),
    ],
)
def test_an_error_in_a_variable_has_its_name(name, value, expected):
    message = rejection(load, **{name: value})
    assert message.startswith(f"TRIORAFT_{name}: ")
    assert expected in message


def test_a_wrong_value_is_rejected_even_if_it_is_overridden():
    assert rejection(load, 'quota = "much"', QUOTA="1GB").startswith("node.toml:5: quota: ")


def test_the_variables_of_others_are_ignored():
    foreign = {
        **dict.fromkeys(["NODE", "CLUSTER", "CERTIFICATES", "RECORD", "REPLAY"], "other"),
        **dict.fromkeys(["PORT", "HTTP_PORT", "PORT_5001_TCP"], "tcp://10.0.0.11:5001"),
        **dict.fromkeys(["SERVICE_PORT", "SERVICE_PORT_RAFT", "PORT_5001_TCP_PORT"], "5001"),
        **dict.fromkeys(["SERVICE_HOST", "SERVER_SERVICE_HOST", "PORT_53_UDP_ADDR"], "10.0.0.11"),
        "FENCING_TOKEN": "7",
    }
    assert load(**foreign) == load()


def test_every_variable_that_the_package_reads_is_tolerated():
    package = Path(__file__).parents[2] / "trioraft"
    texts = [path.read_text() for path in package.rglob("*.py") if path.parent.name != "serve"]
    names = {*re.findall(r'"TRIORAFT_([A-Z_]+)"', "".join(texts))}
    assert "RECORD" in names
    assert load(**dict.fromkeys(names, "x")) == load()


PODS = "1=raft-0.raft:5001,2=raft-1.raft:5001,3=raft-10.raft.prod.svc:5001"


@pytest.mark.parametrize(
    ("host", "expected"), [("raft-0", 1), ("RAFT-1.raft.prod.svc", 2), ("raft-10", 3)]
)
def test_the_node_id_follows_from_a_host_name(monkeypatch, host, expected):
    values = {"cluster_id": "x", "nodes": PODS, "data_dir": "{node_id}", "insecure": True}
    monkeypatch.setattr(socket, "gethostname", lambda: "worker-7")
    assert "'worker-7'" in rejection(load_config, overrides=values)
    assert load_config(overrides=values | {"node_id": host}).node_id == expected
    monkeypatch.setattr(socket, "gethostname", lambda: host)
    config = load_config(overrides=values)
    assert (config.node_id, Path(config.storage.base_dir).name) == (expected, str(expected))


def test_a_host_with_several_nodes_needs_an_id():
    message = rejection(load, NODES="1=localhost:1,2=localhost:2", NODE_ID="localhost")
    assert "several addresses" in message


def test_later_nodes_join_the_directory_instead_of_bootstrapping_one():
    def directory(*ids, **more):
        nodes = {each: f"127.0.0.1:{each}" for each in ids}
        return load("", {"nodes": nodes, "node_id": ids[-1], **more}).placement.directory

    assert directory(1, 2, 3) == directory(1, 2, 3, 4, 5) == (1, 2, 3)
    assert directory(2, 3, 4) == (2, 3)
    assert "set placement.directory" in rejection(directory, 10, 20, 30)
    assert directory(10, 20, 30, placement={"directory": [10, 20, 30]}) == (10, 20, 30)


def test_insecure_is_the_default_of_both_directions():
    config = load("insecure = true\nserver.insecure = false")
    assert (config.transport.insecure, config.server.insecure) == (True, False)


def test_the_token_is_never_shown():
    write(codecs.BOM_UTF8 + TOKEN.encode() + b"\r\n", "token")
    for config in (load(HTTP="*:0", HTTP_TOKEN=TOKEN), load(HTTP="*:0", HTTP_TOKEN_FILE="token")):
        assert config.http.token == TOKEN
        assert TOKEN not in repr(config) + repr(config.settings)
    for more in ('http_token = "hunter2"', "http_token = hunter2", 'http_token = ["hunter2"]'):
        assert "hunter2" not in rejection(load, more, HTTP="*:0")


# --- objects --------------------------------------------------------------------------------------


@pytest.mark.parametrize("directory", [".", "etc"])
def test_objects_are_found_in_the_working_directory_and_beside_the_file(directory):
    write(SHOP, f"{directory}/shop.py")
    config = load_config(write(MINIMAL + 'objects = "shop:Shop"\nbuiltins = []', "etc/node.toml"))
    [shop] = config.placement.objects
    assert shop.__name__ == "Shop"
    assert load("", {"objects": [shop, "shop:Shop", Map]}).placement.objects[-2:] == (shop, Map)


@pytest.mark.parametrize(
    ("name", "source", "expected"),
    [
        ("shop.Shop", SHOP, "for class Shop in shop.py, write shop:Shop"),
        ("shop.py:Shop", SHOP, "write shop:Shop"),
        ("store.models:Shop", SHOP, "there is no module store in "),
        ("shop:shop", SHOP, "module shop (shop.py) has no shop: did you mean Shop?"),
        ("shop:Shop", "", "it defines no replicated class"),
        ("shop:Shop", "\nimport shopify_", "failed at shop.py:2: ModuleNotFoundError: No module"),
        ("shop:Shop", "import os\nos.environ['NO_']", "failed at shop.py:2: KeyError: 'NO_'"),
        ("shop:Shop", "raise SystemExit(3)", "failed at shop.py:1: SystemExit: 3"),
        ("shop:Shop", "\n\nclass Shop(", "(shop.py, line 3)"),
        ("shop:Shop", "class Shop: ...", "shop:Shop is not a class that derives from"),
        ("shop:Shop", SHOP.replace("(self):", "(self, size):", 1), "without arguments"),
        ("shop:Counter", SHOP.replace("Shop", "Counter"), "has the name of a built-in type"),
    ],
    ids=lambda each: each[:20],
)
def test_import_errors_are_explained(name, source, expected):
    write(source, "shop.py")
    message = rejection(load, OBJECTS=name)
    assert message.startswith("TRIORAFT_OBJECTS: ")
    assert expected in message


def test_a_class_may_replace_a_built_in_type_that_is_left_out():
    write(SHOP.replace("Shop", "Counter"), "shop.py")
    config = load(OBJECTS="shop:Counter", BUILTINS="Map")
    assert [each.__module__ for each in config.placement.objects] == [Map.__module__, "shop"]


def test_a_client_is_limited_to_groups_by_name_or_id():
    config = load('clients.a = {may = "query", groups = ["kv", 7]}\nclients.b.groups = "my, jobs"')
    assert config.clients == {
        "a": Rights({"query"}, groups={"kv", 7}),
        "b": Rights(groups={"my, jobs"}),
    }
