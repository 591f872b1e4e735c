"""The version of relaxc, in a separate module that all other modules can import."""

__version__ = "0.14.0"
