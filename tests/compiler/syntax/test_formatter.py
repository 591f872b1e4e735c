"""The formatter, by example. A property test checks that it never changes the syntax tree."""

from pathlib import Path

import pytest

from relaxc.base import resources
from relaxc.compiler.syntax.diagnostics import Source
from relaxc.compiler.syntax.formatter import format
from relaxc.compiler.syntax.parser import parse


def formatted(text: str) -> str:
    return format(parse(Source("t.relax", text)))


@pytest.mark.parametrize(
    ("written", "canonical"),
    [
        ("", ""),
        ("relax   gradients{delay=2steps;compress=8bit}", "relax gradients { delay = 2steps, compress = 8bit }\n"),
        ("relax gradients {}", "relax gradients { }\n"),
        ("relax with choco{gamma=.3}", "relax with choco { gamma = .3 }\n"),
        ("param a=((1+2))*-3^(2)", "param a = (1 + 2) * -3 ^ 2\n"),
        ("param a=(-3)^2", "param a = (-3) ^ 2\n"),
        ("param a=1-(2-3)", "param a = 1 - (2 - 3)\n"),
        ("param a=(p@q . T)@(b@c)*(2*d)", "param a = p @ q.T @ (b @ c) * (2 * d)\n"),
        ("param a=f(1,b=2,)", "param a = f(1, b = 2)\n"),
        ("relax gradients for not(a or b)and c", "relax gradients for not (a or b) and c\n"),
        ("param a=1\n\n\n\nparam b=2\nparam c=3", "param a = 1\n\nparam b = 2\nparam c = 3\n"),
        ("relax gradients # why\r\n", "relax gradients  # why\n"),
    ],
)
def test_layout(written: str, canonical: str) -> None:
    assert formatted(written) == canonical
    assert formatted(canonical) == canonical


def test_comments_stay_at_their_statements() -> None:
    text = """
# top

relax gradients for "a" or # one
   # two
   ndim < 2 { compress = 8bit, # three
   # four
   delay = 1 # five
   # six
   } # seven
algorithm f( a, # x
 b=2 # y
 ) { # z


   # w
   step   # s
   every 2 { weight = (a+b) }

   # end
}
# last
"""
    canonical = """\
# top
# two

relax gradients for "a" or ndim < 2 {  # one
  compress = 8bit  # three
  # four
  delay = 1  # five
  # six
}  # seven

# x
# y
algorithm f(a, b = 2) {  # z
  # w
  step  # s
  every 2 { weight = a + b }

  # end
}

# last
"""
    assert formatted(text) == canonical
    assert formatted(canonical) == canonical


def test_a_long_statement_gets_a_line_for_each_clause() -> None:
    clauses = ", ".join(f"clause_{i} = minmax(4, block = 256)" for i in range(4))
    assert formatted(f"relax gradients {{ {clauses} }}").splitlines()[1] == "  clause_0 = minmax(4, block = 256)"


@pytest.mark.parametrize("path", sorted(resources.folder("specs").rglob("*.relax")), ids=lambda p: p.stem)
def test_the_library_is_formatted(path: Path) -> None:
    assert formatted(path.read_text()) == path.read_text()
