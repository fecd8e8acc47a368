"""Tiny runs of the benchmarks that measure design choices and an embedded node."""

import json
import re
import sys

import pytest
import trio
from benchmarks import cli, embedded, primitives, tls, variants

pytestmark = pytest.mark.real


async def test_each_primitive_is_measured():
    with trio.fail_after(60):
        found = await primitives.measure(count=20, items=100, rounds=1)
    two_tasks, one_task, *times = found.values()
    assert two_tasks > one_task > 0
    assert len(times) == 6
    assert min(times) > 0


@pytest.mark.processes
def test_an_unusable_python_is_named(tmp_path):
    with pytest.raises(SystemExit, match=r"nowhere cannot run a node.*examples"):
        cli.main(["--scenario", "variants", "--pythons", str(tmp_path / "nowhere")])


@pytest.mark.slow
@pytest.mark.parametrize("name", [*variants.OPTIMIZATIONS, "Python"])
def test_each_variant_is_measured(monkeypatch, capsys, name):
    monkeypatch.setattr(tls, "ROUNDS", 1)
    monkeypatch.setattr(variants, "MEASURED", variants.MEASURED[:1])
    monkeypatch.setattr(variants, "OPTIMIZATIONS", [] if name == "Python" else [name])
    pythons = ["--pythons", sys.executable] if name == "Python" else []
    assert cli.main(["--scenario", "variants", "--seconds", "1", "--json", *pythons]) == 0
    result = json.loads(capsys.readouterr().out.splitlines()[-1])
    del result["targets"], result["relative_to"]
    [(variant, ratios)] = result.items()
    assert name in variant
    assert ratios["1 in sequence"]["ratio"] > 0
    assert ratios["1 in sequence"]["errors"] == 0


@pytest.mark.slow
def test_a_busy_application_slows_commands_down(capsys):
    embedded.main(["--seconds", "0.3", "--groups", "10", "--items", "100"])
    output = capsys.readouterr().out
    medians = dict(re.findall(r"with thread, beside (.*): median ([\d.]+) ms", output))
    assert float(medians["5 ms slices"]) > 5
    assert "while monitored" in output
    assert "a snapshot of 100 strings" in output
