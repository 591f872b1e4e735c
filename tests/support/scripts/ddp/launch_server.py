"""Starts the workers of many commands as launch.py does, but imports torch only once.

    relaxc run -- python launch_server.py serve SOCKET
    relaxc run --spec SPEC -- python launch_server.py run SOCKET SCRIPT

The workers get the environment and the output of the second command, so the spec reaches them as it does for a user.
"""

import os
import sys
from multiprocessing import get_context, reduction
from multiprocessing.connection import Client, Listener


def serve(address):
    import torch._dynamo
    import torch.export._trace  # noqa: F401
    from ports import free_port
    from torchrun import fork_workers

    import relaxc.integrations.ddp.models  # noqa: F401

    def launch(script, environment, output):
        os.environ.clear()
        os.environ.update(environment)
        for stream in (sys.stdout, sys.stderr):
            os.dup2(output, stream.fileno())
        fork_workers([script], 2, (), free_port())

    with Listener(address) as listener:
        print("listening", flush=True)
        while True:
            with listener.accept() as client:
                arguments = *client.recv(), reduction.recv_handle(client)
                launcher = get_context("fork").Process(target=launch, args=arguments)
                launcher.start()
                launcher.join()
                os.close(arguments[-1])
                client.send(launcher.exitcode)


def run(address, script):
    with Client(address) as server:
        server.send((script, dict(os.environ)))
        reduction.send_handle(server, sys.stdout.fileno(), None)
        sys.exit(server.recv())


{"serve": serve, "run": run}[sys.argv[1]](*sys.argv[2:])
