"""The report counts each copy of the weights that leaves the first host when the model is wrapped."""

import json
from pathlib import Path

import pytest
from folders import DDP_SCRIPTS
from forked_python import forked_python
from ports import free_port
from torchrun import output_of, start

MODEL_BYTES = 4 * (64 * 64 + 64)
ON_HOSTS = 'import os\nos.environ["RELAXC_HOST"] = "{}"[int(os.environ["RANK"])]\n'


@pytest.mark.slow
@pytest.mark.parametrize(("hosts", "copies"), [("abc", 2), ("aab", 1)])
def test_the_report_counts_each_copy_of_a_broadcast(tmp_path: Path, monkeypatch, hosts: str, copies: int) -> None:
    monkeypatch.setenv("CXX", "false")  # On a busy machine, the run could otherwise switch.
    monkeypatch.setenv("RELAXC_CACHE", str(tmp_path / "cache"))
    script, report = tmp_path / "train.py", tmp_path / "report.json"
    script.write_text(ON_HOSTS.format(hosts) + (DDP_SCRIPTS / "short.py").read_text())
    launcher = ["-m", "torch.distributed.run", f"--master-port={free_port()}", f"--nproc-per-node={len(hosts)}"]
    output_of(start("-m", "relaxc", "run", "--report", str(report), "--", *forked_python(), *launcher, str(script)))
    assert json.loads(report.read_text())["other_bytes"] == copies * MODEL_BYTES
