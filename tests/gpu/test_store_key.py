"""A key protects `relaxc store`."""

import os
import secrets
import subprocess
import sys

import pytest
import torch
from ports import free_port
from waiting import HANG

KEY = "TORCH_TCPSTORE_TLS_PSK"
TRAIN = """
import sys, torch, relaxc
model = torch.nn.Linear(4, 2)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
membership = relaxc.membership(sys.argv[1], min_workers=int(sys.argv[2]), timeout=float(sys.argv[3]))
relaxed = relaxc.compile("allreduce").attach(model, optimizer, membership=membership)
for _ in range(3):
    model(torch.ones(4)).sum().backward()
    optimizer.step()
print("workers:", membership.workers)
relaxed.detach()
"""


@pytest.mark.skipif(torch.__version__ < "2.16", reason="the store of this version of torch has no key")
def test_only_workers_with_the_key_join() -> None:
    key, port = secrets.token_hex(32), free_port()

    def start(key: str, *arguments: object) -> subprocess.Popen[str]:
        command, variables = [sys.executable, *map(str, arguments)], {KEY: key} if key else {}
        streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        return subprocess.Popen(command, env=os.environ | variables, **streams)

    with start(key, "-m", "relaxc", "store", "--port", port) as store:
        try:
            assert any("The store listens" in line for line in store.stdout)
            strangers = [start(each, "-c", TRAIN, f"127.0.0.1:{port}", 1, 5) for each in ("", secrets.token_hex(32))]
            assert all("RX0604" in stranger.communicate(timeout=HANG)[0] for stranger in strangers)
            members = [start(key, "-c", TRAIN, f"127.0.0.1:{port}", 2, HANG) for _ in range(2)]
            assert all("workers: 2" in member.communicate(timeout=HANG)[0] for member in members)
        finally:
            store.kill()
