"""interface.txt lists what a user's program may rely on. A line that goes or changes needs an upgrade step."""

import inspect
import re
from argparse import ArgumentParser
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec.inspect

import relaxc
from relaxc.autotune.summary import RunRecord
from relaxc.cli.commands import COMMANDS, make_parser
from relaxc.worker import metrics

FILE = Path(__file__).with_name("interface.txt")


def signature_of(function: Any) -> str:
    signature = inspect.signature(function)
    parameters = [each.replace(annotation=each.empty) for each in signature.parameters.values()]
    return str(signature.replace(parameters=parameters, return_annotation=signature.empty))


def public_names() -> Iterator[str]:
    for name in relaxc.__all__:
        value = getattr(relaxc, name)
        yield f"relaxc.{name}{signature_of(value) if callable(value) else ''}"
        for base in (each for each in getattr(value, "__mro__", ()) if each.__module__.startswith("relaxc")):
            for member, function in vars(base).items():
                if not member.startswith("_") and (inspect.isfunction(function) or isinstance(function, property)):
                    yield f"relaxc.{name}.{member}{signature_of(function) if callable(function) else ''}"


def keys_of_metrics() -> Iterator[str]:
    """No single run has all keys, so they come from the functions that collect them."""
    for function in metrics.metrics_of, metrics._compression_errors:
        yield from (f"metrics() {key}" for key in re.findall(r'"(\w+)":', inspect.getsource(function)))


def fields_of(kind: Any, path: str) -> Iterator[str]:
    for inner in (*getattr(kind, "types", ()), *filter(None, [getattr(kind, "item_type", None)])):
        yield from fields_of(inner, path)
    for field in getattr(kind, "fields", ()):
        yield path + field.encode_name
        yield from fields_of(field.type, f"{path}{field.encode_name}.")


def options_of(command: str, parser: ArgumentParser) -> Iterator[str]:
    for action in parser._actions:
        if action.dest != "help" and not isinstance(action.choices, dict):
            choices = f" {{{', '.join(map(str, action.choices))}}}" if action.choices else ""
            yield f"{command} {' '.join(action.option_strings) or action.dest.upper()}{choices} = {action.default}"


def interface() -> Iterator[str]:
    yield from sorted(set(public_names()))
    yield from keys_of_metrics()
    yield from fields_of(msgspec.inspect.type_info(RunRecord), "--report ")
    yield from options_of("relaxc", parser := make_parser())
    (commands,) = (action.choices for action in parser._actions if isinstance(action.choices, dict))
    for name in sorted(COMMANDS):
        yield f"relaxc {name}"
        yield from options_of(f"relaxc {name}", commands[name])


def test_the_interface_is_the_recorded_one(update_golden: bool) -> None:
    lines = list(interface())
    if update_golden:
        FILE.write_text("\n".join(lines) + "\n")
    assert lines == FILE.read_text().splitlines(), "add an upgrade step to CHANGELOG.md, and run --update-golden"
