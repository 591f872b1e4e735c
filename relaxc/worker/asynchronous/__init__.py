"""Asynchronous exchanges, and which workers take part in them."""
