"""Finding the line of user code that caused an exception."""

import itertools
import json
from pathlib import Path

import pytest
import torch

from relaxc.base.user_code import NAMED, describe, import_object, user_line


def raised(function) -> BaseException:
    with pytest.raises(BaseException) as caught:  # noqa: PT011 - whichever it is
        function()
    return caught.value


def line_of(text: str) -> int:
    return next(n for n, line in enumerate(Path(__file__).read_text().splitlines(), 1) if text in line)


def multiply() -> None:
    torch.nn.Linear(2, 3)(torch.zeros(5))  # blamed


def parse() -> None:
    json.loads("{")  # of the library


def compiled() -> None:
    exec(compile("1 / 0", "<made>", "exec"))


def test_the_innermost_line_of_user_code_is_reported() -> None:
    assert user_line(raised(multiply)) == f" ({__file__}:{line_of('# ' + 'blamed')})"
    assert user_line(raised(parse)) == f" ({__file__}:{line_of('# ' + 'of the library')})"
    assert user_line(raised(compiled)) == f" ({__file__}:{line_of('exec(' + 'compile')})"


def test_packages_of_the_user_count() -> None:
    """hypothesis stands in for one: it is installed, and is neither torch nor relaxc."""
    import hypothesis.strategies as st

    where = user_line(raised(lambda: st.integers("x").validate()))
    assert "hypothesis" in where and where.endswith(")")


def test_an_error_without_a_line_has_none() -> None:
    assert user_line(ValueError("never raised")) == ""
    assert user_line(SyntaxError("no", ("model.py", 7, 1, "x"))) == " (model.py:7)"


def test_the_cause_of_an_exception_is_searched_too() -> None:
    inner = raised(multiply)
    outer = RuntimeError("somewhere in torch")
    outer.__cause__ = inner
    assert user_line(outer) == user_line(inner)
    outer.__cause__, inner.__context__ = inner, outer  # a cycle must not loop forever
    assert user_line(outer) == user_line(inner)


def test_a_description_is_one_sentence() -> None:
    assert describe(ValueError("first. second\nthird")) == "ValueError: first"
    assert describe(ValueError("a Tensor (e.g. x). second")) == "ValueError: a Tensor (e.g. x)"
    assert describe(KeyError()) == "KeyError"
    long = describe(ValueError(" ".join(itertools.repeat("word", 100))))
    assert len(long) < 220 and long.endswith(" ...")


def test_names() -> None:
    assert import_object("itertools:chain.from_iterable") == itertools.chain.from_iterable
    assert NAMED.fullmatch("a.b_1:c.d") and not any(map(NAMED.fullmatch, ("a", "a:", ":b", "a:b()", "1:b", "a:b:c")))
    assert isinstance(raised(lambda: import_object("itertools:nothing")), AttributeError)
