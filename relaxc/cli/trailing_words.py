"""Reads the words after a command's options: `-- COMMAND`, or a setting or value that was mistyped."""

from collections.abc import Mapping
from itertools import dropwhile, takewhile
from typing import Any
lazy import shlex
lazy import shutil

from relaxc.base.tuned_specs import ASSIGNMENT, as_options
from relaxc.errors import UsageError


def split_command(values: Mapping[str, Any], is_required: bool) -> tuple[dict[str, str], list[str]]:
    """Split the words of `-- COMMAND` into environment variables and the command itself. Raises UsageError."""
    words = values["command"]
    if words and words[0] != "--":
        _check_stray_words(values, words)
    rest = words[1:] if words[:1] == ["--"] else words
    assignments = list(takewhile(ASSIGNMENT.match, rest))
    command = rest[len(assignments) :]
    if not command and (words or is_required):
        raise UsageError("the command is missing: write it at the end, after --, and without quotes")
    if command and command[0].startswith("-"):
        raise UsageError(f"{command[0]} is not a command: write the options of relaxc before --")
    return dict(word.split("=", 1) for word in assignments), command


def _check_stray_words(values: Mapping[str, Any], words: list[str]) -> None:
    """Raise UsageError if the first `words` belong to an option of relaxc, as in `--network 1Gbps, 1ms -- COMMAND`."""
    spec, network = values.get("spec") or "", values.get("network") or ""
    has_later_start = "--" in words and not shutil.which(next(dropwhile(ASSIGNMENT.match, words), ""))
    # Without `--`, a lower-case name counts as a setting, and any other name as an environment variable.
    is_setting = ASSIGNMENT.match(words[0]) and (has_later_start or words[0].partition("=")[0].islower())
    if spec and is_setting and not spec.endswith(",") and not network.endswith(","):
        raise missing_set_error(values, words)
    option = "network" if not spec or network.endswith(",") or (network and words[0][:1].isdigit()) else "spec"
    if has_later_start and (start := values.get(option)):
        rest = takewhile(lambda word: not word.startswith("--"), words)  # further options may follow the value
        value = shlex.quote(" ".join([start, *rest]))
        raise UsageError(f"the value of --{option} has spaces, so it needs quotes: --{option} {value}")


def missing_set_error(values: Mapping[str, Any], words: list[str]) -> UsageError:
    """Return the error for `words` that begin with settings without `--set`."""
    given = (f"{name}={value}" for name, value in values["settings"].items())
    options = " ".join(as_options(" ".join([*given, *takewhile(ASSIGNMENT.match, words)])))
    message = f"each setting needs its own --set, so write {options}"
    if against := values.get("against"):
        message += f", or else --against {shlex.quote(f'{against[-1]} {options}')}"
    return UsageError(f"{message}. Put environment variables after `--`" if "command" in values else message)
