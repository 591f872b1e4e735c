"""`relaxc check`, `format`, `specs` and `new`, and what all commands with a spec share.

`check` and `format` run on each save of a file. They use argparse, which is imported in 6 ms, and not typer.
"""

from __future__ import annotations

import os
import re
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from relaxc import resources
from relaxc.compiler.spec import library
from relaxc.errors import RelaxError, UsageError, more_about
from relaxc.units import MAX_WORKERS

if TYPE_CHECKING:
    from relaxc.compiler.analysis.typecheck import CheckedProgram
    from relaxc.compiler.spec.spec import Spec
    from relaxc.compiler.syntax.diagnostics import Diagnostic
    from relaxc.compiler.syntax.source import Source

STDIN = "-"
SPEC_HELP = "a spec file, or the name of a spec of the library; - is standard input"
SET_HELP = "replace the value of a param of the spec; repeatable"
OK, WRONG_SPEC = 0, 1
"""Exit statuses."""

T = TypeVar("T")


def check(arguments: Sequence[str]) -> int:
    """`relaxc check`: print all mistakes of the specs. Return the exit status."""
    parser = _parser("check", "Print all mistakes of specs.", SPEC_HELP)
    parser.add_argument("--set", action="append", metavar="NAME=VALUE", help=SET_HELP)
    parser.add_argument("--workers", type=int, action="append", metavar="N",
                        help="also check that the spec works with this number of workers; repeatable")  # fmt: skip
    options = parser.parse_args(arguments)
    require_worker_counts(options.workers or ())
    sources, settings = [read_spec(name) for name in options.specs], settings_of(options.set)
    results = [attempt(partial(check_spec, source, settings, options.workers or ())) for source in sources]
    show([d for program, errors in results for d in (program.warnings if program else errors)],
         options.json, options.color)  # fmt: skip
    right = [source for source, (program, _) in zip(sources, results, strict=True) if program]
    if not options.json:
        sys.stdout.writelines(f"{source.name}: ok\n" for source in right)
    return OK if len(right) == len(sources) else WRONG_SPEC


def format_(arguments: Sequence[str]) -> int:
    """`relaxc format`: print specs in canonical layout, write them back, or name those that would change.

    Return the exit status.
    """
    options = _format_options(arguments)
    sources = [read(name) for name in options.specs]
    results = [attempt(partial(formatted, source)) for source in sources]
    show([error for _, errors in results for error in errors], options.json, options.color)
    changed = False
    for name, source, (text, _) in zip(options.specs, sources, results, strict=True):
        if text is not None:
            changed |= output_formatted(name, source, text, options.check, options.write)
    broken = any(text is None for text, _ in results)
    return WRONG_SPEC if broken or (options.check and changed) else OK


def _format_options(arguments: Sequence[str]) -> Namespace:
    parser = _parser("format", "Print specs in canonical layout. Comments stay.", "a spec file; - is standard input")
    action = parser.add_mutually_exclusive_group()
    action.add_argument("--check", action="store_true", help="only name the files that would change; status 1 if any")
    action.add_argument("--write", "-w", action="store_true", help="write the files back")
    return parser.parse_args(arguments)


def _parser(command: str, description: str, help: str) -> ArgumentParser:
    parser = ArgumentParser(f"relaxc {command}", description=description, allow_abbrev=False)
    parser.add_argument("specs", nargs="+", metavar="SPEC", help=help)
    parser.add_argument("--json", action="store_true", help="print errors and warnings as JSON on standard output")
    parser.add_argument("--color", choices=("auto", "always", "never"), default="auto", help="default: auto")
    return parser


# --- shared by all commands with a spec


def read_spec(name: str) -> Source:
    """The spec in the file `name`, the spec of the library with this name, or standard input for `-`.

    Raise UsageError if it can't be read.
    """
    from relaxc.pipeline import read_spec

    try:
        return read(name) if name == STDIN else read_spec(name)
    except RelaxError as error:
        raise UsageError(f"{error.message}: {error.help}") from None
    except (OSError, ValueError) as error:
        raise _unreadable(name, error) from error


def read(name: str) -> Source:
    """The spec in the file `name`, or standard input for `-`. Raise UsageError if it can't be read."""
    from relaxc.compiler.syntax.source import Source, decode

    if name == STDIN:
        return Source("<stdin>", decode(sys.stdin.buffer.read()))
    try:
        return Source.read(Path(name))
    except (OSError, ValueError) as error:
        raise _unreadable(name, error) from error


def _unreadable(name: str, error: OSError | ValueError) -> UsageError:
    reason = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
    is_text = name.startswith("relax ")  # `relaxc.compile` takes such a text, and `relaxc tune` may print one
    remedy = "; save the statement in a file and give its name, or give - and the statement on standard input"
    return UsageError(f"can't read {name!r}: {reason.lower()}{remedy * is_text}")


def unwritable(path: Path, error: OSError) -> UsageError:
    return UsageError(f"can't write {str(path)!r}: {(error.strerror or str(error)).lower()}")


def settings_of(options: Sequence[str] | None) -> dict[str, str]:
    """The values of `--set` options by name. Raise UsageError for an option without `=`."""
    settings = {}
    for option in options or ():
        name, equals, value = option.partition("=")
        if not equals or not name.strip():
            raise UsageError(f"--set takes NAME=VALUE, such as --set width=4bit, but got {option!r}")
        settings[name.strip()] = value
    return settings


def check_spec(source: Source, settings: dict[str, str], workers: Sequence[int] = ()) -> CheckedProgram:
    """The program of a spec that `relaxc check` accepts.

    Raise SpecError with all mistakes of the first stage that finds one.
    """
    from relaxc import pipeline

    program = pipeline.to_checked(pipeline.to_spec(source, settings))
    pipeline.try_paths(program.program)
    counts = workers or counts_of(program.spec)
    return pipeline.with_worker_counts(program, counts) if counts else program


def counts_of(spec: Spec) -> list[int]:
    """The number of workers in the spec's `cluster`. Empty if it has none."""
    return [] if spec.cluster is None or spec.cluster.workers is None else [spec.cluster.workers]


def require_worker_counts(counts: Sequence[int]) -> None:
    """Raise UsageError if one of `counts` can't be a number of workers."""
    if not all(1 <= count <= MAX_WORKERS for count in counts):
        raise UsageError(f"--workers takes a number from 1 to {MAX_WORKERS}")


def formatted(source: Source) -> str:
    """The text of a spec in canonical layout. Raise SpecError."""
    from relaxc.compiler.syntax.formatter import format
    from relaxc.compiler.syntax.parser import parse

    return format(parse(source))


def attempt(make: Callable[[], T]) -> tuple[T | None, tuple[Diagnostic, ...]]:
    """The result of `make` and no errors, or None and the errors of the spec."""
    from relaxc.compiler.syntax.diagnostics import SpecError

    try:
        return make(), ()
    except SpecError as error:
        return None, error.diagnostics


def show(diagnostics: Sequence[Diagnostic], json: bool = False, color: str = "auto") -> None:
    """Print errors and warnings as text on standard error, or as JSON on standard output."""
    if not json and not diagnostics:
        return
    from relaxc.compiler.syntax.diagnostics import Severity, render_json, render_text

    if json:
        sys.stdout.write(render_json(diagnostics))
        return
    sys.stderr.write(render_text(diagnostics, colored(color)))
    errors = [diagnostic.code for diagnostic in diagnostics if diagnostic.severity is Severity.ERROR]
    if errors:
        sys.stderr.write(f"{more_about(errors[0])}\n")


def colored(color: str) -> bool:
    if color == "auto":
        return sys.stderr.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"
    return color == "always"


def output_formatted(name: str, source: Source, text: str, check_only: bool, write: bool) -> bool:
    """Print, write or only name the formatted text of one file. Return whether it differs from the file."""
    changed = text != source.text
    if check_only:
        if changed:
            sys.stdout.write(f"{source.name}: would change\n")
    elif write and name != STDIN:
        if changed:
            rewrite(Path(name), text)
    else:
        sys.stdout.flush()
        sys.stdout.buffer.write(text.encode())
    return changed


def rewrite(path: Path, text: str) -> None:
    """Replace the text of a file in one step. Raise UsageError if it can't be written; the file is then unchanged."""
    import shutil
    import tempfile

    target = path.resolve()
    try:
        handle, temporary = tempfile.mkstemp(dir=target.parent, prefix=f".{target.name}.")
        try:
            with os.fdopen(handle, "wb") as file:
                file.write(text.encode())
            shutil.copymode(target, temporary)
            Path(temporary).replace(target)
        except BaseException:
            Path(temporary).unlink()
            raise
    except OSError as error:
        raise unwritable(path, error) from error


# --- specs and new

NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


def summary(text: str) -> str:
    """The first sentence of the comment at the top of a spec."""
    words: list[str] = []
    for line in text.splitlines():
        if not line.startswith("#"):
            break
        words += line.removeprefix("#").split()
    sentence, _, _ = re.sub(r" \([^()]*\)", "", " ".join(words)).partition(". ")
    return sentence.rstrip(".")


def library_summaries() -> list[tuple[str, str]]:
    """The name and the summary of each spec of the library, in the order of names."""
    return [(name, summary(text_of(name))) for name in library.specs()]


def text_of(name: str) -> str:
    return (resources.folder("specs") / f"{name}.relax").read_text(encoding="utf-8")


def copy_of(origin: str, name: str) -> str:
    """The text of the library's spec `origin`, with its algorithm renamed to `name`.

    Raise RelaxError (RX0112) if the library has no such spec, or if `name` can't be a name.
    """
    from relaxc.compiler.syntax.collector import did_you_mean

    if origin not in library.specs():
        advice = did_you_mean(origin, library.specs()) or "`relaxc specs` lists them"
        raise RelaxError("RX0112", f"no spec `{origin}` in the library", advice)
    if not NAME.fullmatch(name):
        raise RelaxError("RX0112", f"`{name}` is not a name", "use letters, digits and _, and no digit first")
    text = text_of(origin)
    return re.sub(rf"(?m)^(algorithm|relax with) {re.escape(origin)}\b", rf"\1 {name}", text)
