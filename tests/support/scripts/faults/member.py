"""A worker of test_membership_on_hosts.py, as a user would write it. It logs the view and the iteration of each step."""

import json
import os
import sys
import time

import torch

import relaxc

membership = relaxc.membership(os.environ["STORE"], min_workers=2)
model = torch.nn.Linear(64, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
relaxed = relaxc.compile("relax gradients").attach(model, optimizer, membership=membership)
with open(sys.argv[1], "a", buffering=1) as log:  # noqa: PTH123
    while True:
        x = torch.randn(16, 64)
        torch.nn.functional.mse_loss(model(x), x.sum(1, keepdim=True)).backward()
        optimizer.step()
        optimizer.zero_grad()
        log.write(json.dumps([membership.view.number, membership.workers, relaxed.iterations, os.getpid()]) + "\n")
        time.sleep(0.05)
