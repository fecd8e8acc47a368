"""The files in examples/deploy and the Dockerfile work with the real command."""

from __future__ import annotations

import configparser
import json
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tomllib
import urllib.error
import urllib.request
from pathlib import Path

import pytest
import trio
import yaml
from launcher.ports import free_ports

import trioraft
from tests.support import ROOT, progress
from tests.support.dev_cluster import open_terminal
from tests.support.progress import until
from trioraft.cli import main
from trioraft.cli._connect import certificates_in
from trioraft.objects import Counter

DEPLOY = ROOT / "examples" / "deploy"
MANIFEST = (DEPLOY / "kubernetes.yaml").read_text()
RESOURCES = {resource["kind"]: resource for resource in yaml.safe_load_all(MANIFEST)}
POD = RESOURCES["StatefulSet"]["spec"]["template"]["spec"]
(CONTAINER,) = POD["containers"]
TOKEN = "a-token-for-this-test"

pytestmark = pytest.mark.processes


@pytest.fixture
def terminal(tmp_path):
    with open_terminal(tmp_path) as terminal:
        yield terminal


def fetch(url, token=None):
    """Return the HTTP status and the body. The status is 0 if there is no response."""
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    try:
        with urllib.request.urlopen(
            urllib.request.Request(url, None, headers), timeout=progress.IDLE_SECONDS
        ) as got:
            return got.status, got.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, ""
    except OSError:
        return 0, ""


def under(root, text):
    """Move the absolute paths in a configuration or a command under `root`."""
    return re.sub(r'(^|= ")/', rf"\1{root}/", text, flags=re.MULTILINE)


def needs(program):
    return pytest.mark.skipif(not shutil.which(program), reason=f"{program} is not installed")


# --- Kubernetes and Docker ------------------------------------------------------------------------


@pytest.fixture(scope="module")
def volumes(tmp_path_factory):
    """Run the commands in the manifest's comment, and return the files of each volume."""
    directory = tmp_path_factory.mktemp("secrets")
    script = [
        'trioraft() { echo trioraft "$@"; }; kubectl() { echo "$@"; }; openssl() { echo $TOKEN; }',
        f"TOKEN={TOKEN}",
    ]
    secrets = {}
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(directory)
        for line in re.findall(r"^#   (.*)", MANIFEST, re.MULTILINE):
            printed = subprocess.check_output(["bash", "-c", "\n".join([*script, line])], text=True)
            for words in map(str.split, printed.splitlines()):
                match words:
                    case ["trioraft", *arguments]:
                        assert main(arguments) == 0
                    case ["create", "secret", "generic", name, *sources]:
                        secrets[name] = {
                            key: Path(value).read_text() if option == "--from-file" else value
                            for option, key, value in (each.split("=") for each in sources)
                        }
    config = RESOURCES["ConfigMap"]
    return {
        volume["name"]: secrets[volume["secret"]["secretName"]]
        if "secret" in volume
        else {config["metadata"]["name"]: config["data"]}[volume["configMap"]["name"]]
        for volume in POD["volumes"]
        if "emptyDir" not in volume
    }


def mount(root, volumes, pod):
    """Create what a pod's container sees under `root`. Return its arguments and variables."""
    (variable,) = CONTAINER["env"]
    assert variable["valueFrom"] == {"fieldRef": {"fieldPath": "metadata.name"}}
    for each in CONTAINER["volumeMounts"]:
        files, place = volumes.get(each["name"], {}), Path(under(root, each["mountPath"]))
        if "subPathExpr" in each:
            files = {"": files[each["subPathExpr"].replace(f"$({variable['name']})", pod)]}
        for name, text in files.items():
            (place / name).parent.mkdir(parents=True, exist_ok=True)
            (place / name).write_text(under(root, text) if name.endswith(".toml") else text)
    program, *arguments = CONTAINER["command"]
    assert program == "trioraft"
    return [under(root, word) for word in arguments], {variable["name"]: pod}


@pytest.mark.parametrize("node_id", [1, 2, 3])
def test_a_pod_passes_the_check_with_only_its_own_key(
    node_id, volumes, tmp_path, monkeypatch, capsys
):
    arguments, variables = mount(tmp_path, volumes, f"trioraft-{node_id - 1}")
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert main([*arguments, "--check"]) == 0
    assert re.search(rf"^node_id = {node_id}\b", capsys.readouterr().out, re.MULTILINE)
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert [path.name for path in files if "PRIVATE KEY" in path.read_text()] == ["key.pem"]


@pytest.mark.slow
def test_three_pods_pass_their_probes(volumes, terminal):
    ports = free_ports(6)
    nodes = ",".join(f"{number}=127.0.0.1:{port}" for number, port in enumerate(ports[:3], 1))
    processes = []
    for place in range(3):
        arguments, _ = mount(terminal.directory / str(place), volumes, f"trioraft-{place}")
        arguments += [f"--node-id={place + 1}", f"--nodes={nodes}"]
        arguments += [f"--listen=127.0.0.1:{ports[place]}", f"--http=127.0.0.1:{ports[3 + place]}"]
        processes.append(terminal.start("-m", "trioraft", *arguments))
    for port in ports[3:]:
        for probe in ("startupProbe", "readinessProbe", "livenessProbe"):
            url = f"http://127.0.0.1:{port}{CONTAINER[probe]['httpGet']['path']}"
            until(lambda url=url: fetch(url)[0] == 200)
        assert fetch(f"http://127.0.0.1:{port}/metrics")[0] == 401
        assert fetch(f"http://127.0.0.1:{port}/metrics", TOKEN)[0] == 200
    [check] = re.findall(r"python3 -c '(.*?)'", (DEPLOY / "rollout.sh").read_text(), re.DOTALL)
    check = check.replace("8001", str(ports[3])).replace(
        '"/token/', f'"{terminal.directory}/0/token/'
    )
    until(lambda: subprocess.run([sys.executable, "-c", check], check=False).returncode == 0)
    for process in processes:
        process.terminate()
    assert [progress.wait(process) for process in processes] == [0, 0, 0]
    assert progress.run([sys.executable, "-c", check]).returncode == 44, "it cannot answer"


KUBECTL = """
kubectl() {
  case "$1 $2" in
    "get statefulset") echo 2 2 3 new ;;
    "get pods")
      [[ $* == *.state.running.startedAt,D:'.status.conditions[?(@.type=="Ready")].status' ]] &&
        cat pods ;;
    "delete pod") echo "$3" >> deleted; sed -i "s/^$3 .*/$3 new 10:00 $NEW_IS_READY/" pods ;;
    exec*) [[ $SAFE != no-route ]] || return 44
      [[ $2 == "$SAFE" || -s deleted && -n $SAFE ]] ;;
  esac
}
"""


@pytest.mark.parametrize(
    ("started", "safe", "new_is_ready", "deleted", "code"),
    [
        ("10:00", "b", "True", "bac", 0),
        ("10:00", "b", "False", "b", 1),
        ("10:00", "", "True", "", 1),
        ("<none>", "", "True", "c", 1),
        ("10:00", "no-route", "True", "cab", 0),
        ("10:00", "no-route", "False", "c", 1),
    ],
)
def test_a_rollout_deletes_only_pods_that_may_stop(
    tmp_path, started, safe, new_is_ready, deleted, code
):
    spec = RESOURCES["StatefulSet"]["spec"]
    assert (spec["podManagementPolicy"], spec["updateStrategy"]["type"]) == ("Parallel", "OnDelete")
    (tmp_path / "pods").write_text(f"a old 10:00 True\nb old 10:00 True\nc old {started} False\n")
    (tmp_path / "deleted").touch()
    settings = f"TIMEOUT=0 INTERVAL=0 SAFE={safe} NEW_IS_READY={new_is_ready}"
    script = "\n".join([settings, KUBECTL, (DEPLOY / "rollout.sh").read_text()])
    ran = subprocess.run(["bash", "-c", script], cwd=tmp_path, check=False, timeout=60)
    assert ((tmp_path / "deleted").read_text().split(), ran.returncode) == ([*deleted], code)


def test_the_image_and_the_pod_agree_on_an_unprivileged_user():
    steps = re.findall(r"^([A-Z]+) (.*)", (ROOT / "Dockerfile").read_text(), re.MULTILINE)
    last, context = dict(steps), POD["securityContext"]
    assert last["USER"] == f"{context['runAsUser']}:{context['runAsGroup']}" != "0:0"
    assert context["runAsNonRoot"]
    assert json.loads(last["ENTRYPOINT"]) + json.loads(last["CMD"]) == CONTAINER["command"]
    copied = [text.split()[:-1] for step, text in steps if step == "COPY" and "--from" not in text]
    assert [name for names in copied for name in names if not (ROOT / name).exists()] == []


# --- systemd --------------------------------------------------------------------------------------


@pytest.fixture
def unit_arguments(tmp_path):
    """Install the unit's files under `tmp_path`, and return the arguments of its command."""
    unit = configparser.ConfigParser(interpolation=None)
    unit.read(DEPLOY / "trioraft.service")
    assert unit["Service"]["Type"] == "notify"
    assert unit["Service"]["ExecReload"] == "/bin/kill -HUP $MAINPID"
    program, *arguments = (
        under(tmp_path, each) for each in shlex.split(unit["Service"]["ExecStart"])
    )
    assert Path(program).name == "trioraft"
    file, config = Path(arguments[-1]), (DEPLOY / "node.toml").read_text()
    assert f'data_dir = "/var/lib/{unit["Service"]["StateDirectory"]}"' in config
    assert main(["certificates", "init", str(file.parent), "--cluster", "shop"]) == 0
    assert main(["certificates", "add-node", str(file.parent), "--node", "1"]) == 0
    file.write_text(under(tmp_path, config))
    return arguments


def test_the_unit_passes_the_check(unit_arguments):
    assert main([*unit_arguments, "--check"]) == 0


def test_the_manual_shows_the_configuration_of_the_unit():
    manual = (ROOT / "docs" / "deployment.md").read_text()
    section = manual.partition("\n## Running a node\n")[2].partition("\n## ")[0]
    (shown,) = re.findall(r"```toml\n(.*?)```", section, re.DOTALL)
    assert tomllib.loads(shown) == tomllib.loads((DEPLOY / "node.toml").read_text())


async def write_until(address, tls, condition):
    """Keep writes in flight, because a node reports its latency only after it has sampled one."""
    async with trioraft.connect([address], tls=tls) as cluster, trio.open_nursery() as nursery:
        counter = await cluster.create_group("counter", Counter, replicas=1)

        async def write():
            while True:
                await counter.add(1)

        for _ in range(20):
            nursery.start_soon(write)
        await trio.to_thread.run_sync(until, condition)
        nursery.cancel_scope.cancel()


def test_the_unit_notifies_systemd_and_exports_the_metrics_of_the_alerts(unit_arguments, terminal):
    port, peer_port, page_port = free_ports(3)
    arguments = [f"--nodes=1=127.0.0.1:{port},2=127.0.0.1:{peer_port}"]
    arguments += [f"--http=127.0.0.1:{page_port}", "--set=placement.directory=1"]
    terminal.environment["TRIORAFT_CLIENTS"] = "ops=operate+command"
    terminal.environment["NOTIFY_SOCKET"] = str(terminal.directory / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify:
        notify.bind(terminal.environment["NOTIFY_SOCKET"])
        process = terminal.start("-m", "trioraft", *unit_arguments, *arguments)
        assert b"READY=1" in progress.receive(notify)
        process.send_signal(signal.SIGHUP)

        rules = yaml.safe_load((DEPLOY / "alerts.yaml").read_text())["groups"][0]["rules"]
        used = {each for rule in rules for each in re.findall(r"trioraft_[^ )]+", rule["expr"])}
        assert len(used) == 7
        authority, ops = Path(unit_arguments[-1]).parent, str(terminal.directory / "ops")
        assert main(["certificates", "add-client", str(authority), "--name=ops", "--out", ops]) == 0

        def has_all_metrics():
            metrics = fetch(f"http://127.0.0.1:{page_port}/metrics")[1]
            return all(f"\n{each}" in metrics for each in used)

        trio.run(write_until, f"127.0.0.1:{port}", certificates_in(ops), has_all_metrics)

        process.terminate()
        until(lambda: b"STOPPING=1" in progress.receive(notify))
    assert progress.wait(process) == 0


@needs("systemd-analyze")
def test_systemd_accepts_the_unit(tmp_path):
    text = (DEPLOY / "trioraft.service").read_text()
    unit = tmp_path / "trioraft.service"
    unit.write_text(text.replace("=/opt/trioraft/bin/trioraft", f"={sys.executable}"))
    ran = subprocess.run(
        ["systemd-analyze", "verify", unit], capture_output=True, text=True, check=False
    )
    assert ran.returncode == 0, ran.stderr
    assert unit.name not in ran.stderr


# --- Prometheus -----------------------------------------------------------------------------------


@needs("promtool")
@pytest.mark.parametrize("command", ["check rules alerts.yaml", "test rules alerts_test.yaml"])
def test_promtool_accepts_the_alerts(command):
    progress.run(["promtool", *command.split()], cwd=DEPLOY, check=True)


def test_each_alert_is_tested_and_documented():
    pattern = r"\bRaft[A-Z]\w+"
    alerts = set(re.findall(pattern, (DEPLOY / "alerts.yaml").read_text()))
    assert "RaftAllNodesDown" in alerts
    for path in (DEPLOY / "alerts_test.yaml", ROOT / "docs" / "monitoring.md"):
        assert set(re.findall(pattern, path.read_text())) == alerts
