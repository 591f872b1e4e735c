"""Scripts with their own collectives, and Lightning's hook, reach their plain loss with a tenth of the bytes."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from emulated_hosts import skip_without_hosts
from folders import EXPLICIT_SCRIPTS
from forked_python import forked_python
from torchrun import on_two_workers, output_of, start
from waiting import HANG

import relaxc

SCRIPT = EXPLICIT_SCRIPTS / "two_hosts.py"


@pytest.mark.slow
def test_a_sharded_optimizer_fsdp1_and_lightning_on_two_hosts(tmp_path: Path) -> None:
    pytest.importorskip("lightning")
    skip_without_hosts()
    relaxc.compile("compress=3bit")  # fill the cache before the hosts start
    hosts = [sys.executable, "-m", "relaxc", "hosts", "--network", "10Gbps", "--"]
    command = [*hosts, *forked_python(), "-m", "torch.distributed.run", "--nproc-per-node", "2", str(SCRIPT)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=3 * HANG, check=False)
    assert done.returncode == 0, done.stderr
    runs = [json.loads(line) for line in re.findall(r"RESULT (.*)", done.stdout)]
    print(*runs, sep="\n")
    assert len(runs) == 6
    for (name, _, plain_loss, plain_bytes), (_, _, loss, sent) in zip(runs[::2], runs[1::2], strict=True):
        assert loss == pytest.approx(plain_loss, rel=0.02) and plain_loss < 0.2, name
        assert 2 / 32 < sent / plain_bytes < 4 / 32, name


WITH_HOOK = """
import torch, torch.distributed as dist
import relaxc

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64, bias=False))
model.register_comm_hook(relaxc.Exchange("four_bits", model), relaxc.comm_hook)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for _ in range(5):
    optimizer.zero_grad()
    model(torch.full((1, 64), float(dist.get_rank()))).sum().backward()
    optimizer.step()
print(f"mean {model.module.weight.grad.mean():.1f}", flush=True)
"""


@pytest.mark.slow
def test_the_hook_trains_under_relaxc_run(tmp_path: Path) -> None:
    (script := tmp_path / "with_hook.py").write_text(WITH_HOOK)
    output = output_of(start("-m", "relaxc", "run", "--", *on_two_workers(script)))
    print(output)
    assert output.count("mean 0.5") == 2 and "attached four_bits" in output and "no effect" not in output
