"""Arguments that several commands have."""

from __future__ import annotations

from argparse import REMAINDER, Action, ArgumentParser, ArgumentTypeError, Namespace
from collections.abc import Callable
from typing import Any

from relaxc import resources
from relaxc.errors import UsageError
from relaxc.units import MAX_WORKERS

SPEC_HELP = "a name from `relaxc specs`, a file, the folder of a plan, the text of a spec, or - for standard input"


def add_spec(parser: ArgumentParser, name: str, help: str = SPEC_HELP, **options: Any) -> None:
    """Add an argument or an option for `spec_commands.read_spec`. `options` are passed to `add_argument`."""
    action = parser.add_argument(name, metavar="SPEC", help=help, **options)
    action.completer = _specs_and_files  # type: ignore[attr-defined]


def _specs_and_files(prefix: str, **context: Any) -> list[str]:
    from argcomplete.completers import FilesCompleter

    names = sorted(path.stem for path in resources.folder("specs").glob("*.relax"))
    return [*names, *FilesCompleter(["relax"])(prefix, **context)]


def add_settings(parser: ArgumentParser) -> None:
    parser.add_argument(
        "--set", dest="settings", action=_Settings, default={}, metavar="NAME=VALUE",
        help="replace the value of a param of the spec; repeatable",
    )  # fmt: skip


class _Settings(Action):
    """Collects the values of `--set` by name."""

    def __call__(self, parser: ArgumentParser, namespace: Namespace, text: Any, option_string: Any = None) -> None:
        name, equals, value = text.partition("=")
        if not equals or not name.strip():
            raise UsageError(f"--set takes NAME=VALUE, such as --set width=4bit, but got {text!r}")
        namespace.settings = {**namespace.settings, name.strip(): value}


def add_command(parser: ArgumentParser, help: str) -> None:
    """Add `command`: another program with its arguments, which come last and may follow `--`."""
    parser.add_argument("command", nargs=REMAINDER, action=_OtherProgram, metavar="-- COMMAND", help=help)


class _OtherProgram(Action):
    def __call__(self, parser: ArgumentParser, namespace: Namespace, words: Any, option_string: Any = None) -> None:
        namespace.command = words[1:] if words[:1] == ["--"] else words
        if not namespace.command:
            parser.error("the command is missing: write it at the end, after --")


def add_model(parser: ArgumentParser, help: str) -> None:
    """Add --model and --sample."""
    parser.add_argument("--model", metavar="PACKAGE.MODULE:FACTORY", help=help)
    parser.add_argument(
        "--sample", metavar="SHAPES|PACKAGE.MODULE:BATCH",
        help='measure the model on this input: "f32[8,3,32,32]", "i64[8,128]<1000" (integers below 1000), or an object',
    )  # fmt: skip


def add_network(parser: ArgumentParser, help: str) -> None:
    parser.add_argument("--network", metavar="TEXT", help=f'{help}: "1Gbps, 200us", or "1Gbps, per_machine=4"')


def add_workers(parser: ArgumentParser, help: str, default: int | None = None, repeatable: bool = False) -> None:
    count = integer(1, MAX_WORKERS)
    if repeatable:
        parser.add_argument(
            "--workers", type=count, action="append", default=[], metavar="N", help=f"{help}; repeatable"
        )
    else:
        parser.add_argument("--workers", type=count, default=default, metavar="N", help=help)


def add_shards(parser: ArgumentParser) -> None:
    help = "the ranks over which fully_shard divides the model of each worker"
    parser.add_argument("--shards", type=integer(1), default=1, metavar="N", help=help)


def integer(least: int, most: int | None = None) -> Callable[[str], int]:
    """Return the `type` of an option that takes an integer in this range."""

    def convert(text: str) -> int:
        if text.isdecimal() and least <= int(text) and (most is None or int(text) <= most):
            return int(text)
        raise ArgumentTypeError(f"takes a number from {least} {'up' if most is None else f'to {most}'}, not {text}")

    return convert
