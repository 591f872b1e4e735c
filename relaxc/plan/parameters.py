"""Parameters of a model, and the selectors that assign them to the statements of a spec."""

import operator
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from itertools import accumulate
from math import prod
from typing import Any

ITEM_BYTES = {"f32": 4, "f16": 2, "bf16": 2, "f64": 8}
"""The bytes of an element, for each dtype that can be exchanged."""


WRAPPERS = ("_orig_mod.", "_checkpoint_wrapped_module.")
"""Prefixes that torch.compile and checkpoint_wrapper add to names. Plans and saved states use names without them."""


def plain_name(name: str) -> str:
    for wrapper in WRAPPERS:
        name = name.replace(wrapper, "")
    return name


@dataclass(frozen=True)
class Parameter:
    index: int
    """The position among the model's parameters in registration order, counting tied parameters once. Ownership and
    random numbers depend on it."""
    name: str
    shape: tuple[int, ...]
    """The shape of this worker's tensor: the whole parameter, or a part if it is sharded."""
    dtype: str
    unsharded_shape: tuple[int, ...] | None = None
    """The shape of the whole parameter if it is sharded, else None."""
    roles: tuple[str, ...] = ()
    """What the model uses the parameter for, such as "embedding". relaxc/model/trace/ finds the roles."""
    first: int = 0
    """The position of this worker's first element in the whole parameter, if it has a flat fragment of ZeRO."""

    @property
    def elements(self) -> int:
        return prod(self.shape)

    @property
    def full_elements(self) -> int:
        """The elements of the whole parameter. Selectors, stagger offsets and bucket sizes ignore shards."""
        return prod(self.full_shape)

    @property
    def full_shape(self) -> tuple[int, ...]:
        """The shape of the whole parameter."""
        return self.shape if self.unsharded_shape is None else self.unsharded_shape

    @property
    def sides(self) -> tuple[int, int]:
        """The rows (outputs) and the columns (inputs) of this worker's part as a matrix."""
        return self._sides_of(self.shape)

    @property
    def full_sides(self) -> tuple[int, int]:
        """The rows and the columns of the whole parameter."""
        return self._sides_of(self.full_shape)

    def _sides_of(self, shape: tuple[int, ...]) -> tuple[int, int]:
        first, others = prod(shape[:1]), prod(shape[1:])
        return (others, first) if "transposed" in self.roles else (first, others)

    @property
    def bytes(self) -> int:
        return self.elements * ITEM_BYTES[self.dtype]

    @property
    def real_bytes(self) -> int:
        """The bytes of an element in the type of the arithmetic: f32, or f64 for f64 tensors."""
        return 8 if self.dtype == "f64" else 4


def largest_part(index: int, name: str, shape: tuple[int, ...], dtype: str, shards: int) -> Parameter:
    """The parameter as the first rank has it if its rows are divided among `shards` ranks."""
    if shards == 1:
        return Parameter(index, name, shape, dtype)
    part = (-(-shape[0] // shards), *shape[1:]) if shape else shape
    return Parameter(index, name, part, dtype, shape)


def elements_before(parameters: Sequence[Parameter]) -> tuple[list[int], int]:
    """For each parameter the number of elements in the parameters before it, and the total of all."""
    *before, total = accumulate((p.full_elements for p in parameters), initial=0)
    return before, total


COMPARE: dict[str, Callable[[Any, Any], bool]] = {
    "<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge, "==": operator.eq, "!=": operator.ne,
}  # fmt: skip


def matches(selector: Any, parameter: Parameter) -> bool:
    """Evaluate a selector. None matches every parameter.

    In a pattern of names `*` and `?` also match dots, and brackets match themselves.
    """
    match selector:
        case None:
            return True
        case ("name", pattern):
            return fnmatchcase(parameter.name, pattern.replace("[", "[[]"))
        case ("role", role):
            return role in parameter.roles
        case ("not", inner):
            return not matches(inner, parameter)
        case ("and", *parts):
            return all(matches(part, parameter) for part in parts)
        case ("or", *parts):
            return any(matches(part, parameter) for part in parts)
        case (str(comparison), left, right) if comparison in COMPARE:
            return COMPARE[comparison](_value(left, parameter), _value(right, parameter))
    raise ValueError(f"not a selector: {selector!r}")


def names_parts(selector: Any, kinds: Sequence[str] = ("name", "role")) -> bool:
    """Return whether a selector has a test of these kinds: by default a name or a role, and not a shape or a dtype."""
    match selector:
        case ("not" | "and" | "or", *parts):
            return any(names_parts(part, kinds) for part in parts)
        case (kind, _):
            return kind in kinds
    return False


def warns_if_unmatched(selector: Any) -> bool:
    """Return whether a selector deserves a warning if it matches no parameter.

    A selector with a name does. A selector with a role does, unless it also tests a shape or a dtype.
    """
    return names_parts(selector, ["name"]) or (names_parts(selector) and not _compares(selector))


def _compares(selector: Any) -> bool:
    """Return whether a selector has a comparison, such as `ndim < 2`."""
    kind, *parts = selector
    return any(map(_compares, parts)) if kind in ("not", "and", "or") else kind in COMPARE


def _value(side: Any, parameter: Parameter) -> Any:
    match side:
        case "name":
            return parameter.name
        case "ndim":
            return len(parameter.full_shape)
        case "numel":
            return parameter.full_elements
        case "rows":
            return parameter.full_sides[0]
        case "columns":
            return parameter.full_sides[1]
        case "dtype":
            return parameter.dtype
        case ("text", text):
            return text
        case _:
            return side


def assign(selectors: Sequence[Any], parameters: Sequence[Parameter]) -> list[int | None]:
    """For each parameter the index of the first selector that matches it, or None."""
    return [next((n for n, s in enumerate(selectors) if matches(s, p)), None) for p in parameters]
