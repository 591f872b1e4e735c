"""Reads and writes the name of a spec with its settings, such as `late_signs --set period=8`."""

import re
import shlex
from collections.abc import Mapping

from relaxc.errors import RelaxError

ASSIGNMENT = re.compile(r"[A-Za-z_][A-Za-z0-9_]*=")


def split_settings(name: str) -> tuple[str, dict[str, str]]:
    """Return the spec and the settings in `name`. Raises RelaxError (RX0109) for a `--set` without NAME=VALUE."""
    first = re.search(r"(?m)(^[^#\n]*?|\A[^\s#]\S*)\s--set\b", name)  # A comment may mention it, and a path have #.
    if first is None:
        return name, {}
    _, *settings = re.split(r"\s--set\b=?", name[first.end(1) :])
    return _unquoted(name[: first.end(1)]), dict(read_setting(_unquoted(text)) for text in settings)


def read_setting(text: str) -> tuple[str, str]:
    """Return the name and the value in the argument of one `--set`. Raises RelaxError (RX0109) if one is missing."""
    name, equals, value = text.partition("=")
    if not equals or not name.strip():
        raise RelaxError("RX0109", f"--set takes NAME=VALUE, but got {text!r}", "write it like --set period=16")
    return name.strip(), value


def _unquoted(text: str) -> str:
    """Remove shell quotes. Double quotes go only if they enclose all of `text`, since a spec's strings have them."""
    return re.sub(r"""^"(.*)"$|(?<![^\s=])'(.*)'$""", r"\1\2", text.strip())


def with_settings(spec: str, settings: Mapping[str, str]) -> str:
    """Append `settings` to `spec`, as the inverse of `split_settings`. The settings are quoted for a shell."""
    return " ".join([spec, *(_option(f"{name}={value.strip()}") for name, value in settings.items())])


def as_options(text: str) -> list[str]:
    """Return an option for each setting of a list: `a=1,b=f(c=2)` gives `--set a=1` and `--set 'b=f(c=2)'`."""
    marked = re.sub(r"\([^()]*\)|([\s,;]\b)(?=\w+ ?=)", lambda found: "\n" if found[1] else found[0], text)
    return [_option(re.sub(" ?= ?", "=", each.strip(" ,;"), count=1)) for each in marked.strip().splitlines()]


def _option(setting: str) -> str:
    return f"--set {shlex.quote(setting)}"
