"""`relaxc demo`: trains the same model over a slow network, with and without relaxed exchange."""

from relaxc.tools.demo.session import run

__all__ = ["run"]
