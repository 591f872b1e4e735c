"""`relaxc store`: runs a standalone TCPStore, as the rendezvous point for elastic training."""

import signal
import sys

from relaxc.cli import reachability
from relaxc.comm.open_files import STORE_CLIENTS, raise_soft_limit
from relaxc.errors import UsageError
lazy from relaxc.elastic.store import require_checkpoint, serve

LOOPBACK = "127.0.0.1"
ALL_ADDRESSES = ("0.0.0.0", "::")


def store(port: int, bind: str | None = None, resume: str | None = None) -> int:
    """Serve a TCPStore until the process is interrupted, on the address `bind` or else on loopback.

    `resume` names a run that only a worker with a checkpoint may begin.

    Raises UsageError if the port is taken, or the address is not one of this host.
    """
    raise_soft_limit(STORE_CLIENTS)
    host = (bind or "").strip("[]") or LOOPBACK
    try:
        server = serve(port, reachability.listen(host, port))
    except (OSError, RuntimeError) as error:
        raise UsageError(f"no store on port {port} of {host}: {str(error).splitlines()[0]}") from error
    if resume is not None:
        require_checkpoint(server, resume)
    try:
        reachability.serve(host, server.port)
    except (OSError, OverflowError) as error:
        sys.stderr.write(f"`relaxc doctor --store` gets no answer on port {server.port + 1}: {error}\n")
    is_open = host in ALL_ADDRESSES
    address = f"{'ADDRESS' if is_open else bind or host}:{server.port}"
    where = f"port {server.port} of all addresses" if is_open else address
    advice = "" if bind else " For workers on other hosts, start it with --bind ADDRESS."
    print(f"The store listens on {where}. Workers use relaxc.membership('{address}').{advice}", flush=True)
    signal.pause()
    return 0
