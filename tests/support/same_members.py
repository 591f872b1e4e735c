"""A real membership of the workers of a pool, for tests in which the view changes and no worker is lost."""

from collections.abc import Iterator
from contextlib import contextmanager

import torch.distributed as dist

import relaxc
from relaxc.elastic.store import serve


@contextmanager
def same_members(workers: int) -> Iterator[relaxc.Membership]:
    """Replace the default process group by a membership of its workers while the block runs."""
    rank, files = dist.get_rank(), dist.distributed_c10d._get_default_store()
    server = serve(0) if rank == 0 else None
    ports = [server and server.port]
    dist.broadcast_object_list(ports)
    dist.barrier()
    dist.destroy_process_group()
    membership = relaxc.membership(f"127.0.0.1:{ports[0]}", min_workers=workers)
    try:
        yield membership
    finally:
        membership.close()
    dist.init_process_group("gloo", store=dist.PrefixStore(f"after {ports[0]}", files), rank=rank, world_size=workers)
    dist.barrier()  # the store serves until all workers have left


def end_view(membership: relaxc.Membership) -> None:
    """Let the next iteration begin with a new view. All workers call this, so that none aborts an iteration."""
    dist.barrier()
    membership.current.has_ended = True
