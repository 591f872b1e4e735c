"""A firewall forgets idle connections, so those of the script and of a plan get a TCP keepalive."""

import fcntl
import os
import socket
import subprocess
import sys
import tempfile
from unittest.mock import patch

import loops
import torch.distributed as dist
from autotuning import SLOW_LINK, train
from keepalive import idle_seconds
from pool import Pool
from simulated_link import simulated_link
from waiting import until

import relaxc
from relaxc.comm import failure_detector

TAKE_LOCK = "import fcntl, sys; fcntl.lockf(open(sys.argv[1], 'w'), fcntl.LOCK_EX | fcntl.LOCK_NB)"


def after_switch(rank: int, _workers: int) -> None:
    with (
        patch.object(failure_detector, "KEEPALIVE_INTERVAL", 0, create=True),
        simulated_link("ab", SLOW_LINK) as link,
        tempfile.NamedTemporaryFile() as locked,
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
        server.accept()[0] as accepted,
    ):
        fcntl.lockf(locked, fcntl.LOCK_EX)
        accepted.setblocking(False)
        accepted.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 7)
        model = relaxc.DistributedDataParallel(loops.mlp())
        assert train(model, loops.sgd(model), link, 5)[-1] == "four_bits"
        dist.barrier(later := dist.new_group())
        until(lambda: set(idle_seconds()) == {7, 60})
        assert len(idle_seconds()) >= 6  # two ends of the socket, two groups of the script, and two of the plan
        assert os.get_blocking(client.fileno()) and not os.get_blocking(accepted.fileno())
        assert accepted.send(b"x") and client.recv(1) == b"x"
        taken = subprocess.run([sys.executable, "-IS", "-c", TAKE_LOCK, locked.name], capture_output=True, check=False)
        assert b"BlockingIOError" in taken.stderr
        dist.barrier(later)
        dist.destroy_process_group(later)
        model.detach()


def test_all_connections_stay_alive_and_the_scripts_own_sockets_and_locks_work_as_before(pool: Pool) -> None:
    pool.run(after_switch, 2)
