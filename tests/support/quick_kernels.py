"""Compile kernels without optimization, which takes a fifth of the time.

Most tests do so, since they are about the callers of kernels. tests/kernels, commands that run in a process of their own,
and code within `shipped()` compile kernels as users do.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from relaxc.build import compiler, kernels
from relaxc.compiler import driver

SHIPPED = compiler.KERNEL_FLAGS
QUICK = tuple("-O0" if flag == "-O3" else flag for flag in SHIPPED)


def use(flags: tuple[str, ...]) -> None:
    """Compile with `flags` in this process from now on. They are part of the keys in the cache."""
    kernels.KERNEL_FLAGS = driver.KERNEL_FLAGS = flags  # each module has its own name for them


@contextmanager
def shipped() -> Iterator[None]:
    before = kernels.KERNEL_FLAGS
    use(SHIPPED)
    try:
        yield
    finally:
        use(before)
