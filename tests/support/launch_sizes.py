"""Sizes that follow from how a CUDA kernel is launched, computed independently of the runtime's C++."""

from relaxc.plan.manifest import LaunchPlan


def blocks_of(launch: LaunchPlan, elements: int) -> int:
    """The codec blocks of a segment."""
    if launch.per_block is None:
        return 1 if elements or launch.empty else 0
    return -(-elements // launch.per_block)


def message_bytes(launch: LaunchPlan, elements: int) -> int:
    """The bytes of a segment in a message."""
    if launch.per_block is None:
        return _block_bytes(launch, elements) if elements else 0
    blocks, rest = divmod(elements, launch.per_block)
    return blocks * _block_bytes(launch, launch.per_block) + (_block_bytes(launch, rest) if rest else 0)


def _block_bytes(launch: LaunchPlan, elements: int) -> int:
    return sum(f.wire.bytes_of(elements if f.per_element else 1, launch.real_bytes) for f in launch.fields)
