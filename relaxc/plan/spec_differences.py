"""Finds the settings in which two specs differ, from their `Manifest.identities`. It needs no compiler."""

import re
from collections import Counter
from collections.abc import Sequence
from textwrap import shorten

BOUNDARY = re.compile(r"\([^()]*\)|( )(?=\w+ = (?!=)|[{}]|(?:param|relax|algorithm|codec) )|(?<=[{}])( )")
"""A space before or after a setting in a normalized text. The arguments of a call belong to their value."""
WIDTH = 100


def differing_settings(left: Sequence[str], right: Sequence[str]) -> tuple[str, str] | None:
    """Return the values of each side, such as "`period = 4`", or None unless the specs differ only in values."""
    # The last identity is a hash. The whole texts are tried first, since they include the default values. Next come
    # the library's names with their settings, which are comparable even after a release has retuned the spec.
    for texts in zip(reversed(left[:-1]), reversed(right[:-1]), strict=False):
        one, other = map(_parts, texts)
        sides = list(one - other), list(other - one)
        if any(sides) and all(re.match(r"\w+ = ", part) for side in sides for part in side):
            return _describe(*sides), _describe(*reversed(sides))
    return None


def _parts(text: str) -> Counter[str]:
    marked = BOUNDARY.sub(lambda found: "\n" if found.lastindex else found[0], text)
    return Counter(part for part in marked.splitlines() if part not in ("{", "}"))


def _describe(own: Sequence[str], others: Sequence[str]) -> str:
    names = [part.split()[0] for part in own]
    values = (f"`{re.sub(r' ?\( ', '(', part).replace(' )', ')').replace(' %', '%')}`" for part in own)
    defaults = (f"the default `{name}`" for part in others if (name := part.split()[0]) not in names)
    return shorten(" and ".join(dict.fromkeys([*values, *defaults])), WIDTH, placeholder=" ...")
