"""Checks the selector after `for` and normalizes it.

The result combines these tests with `and`, `or` and `not`: a String, which tests the name; the Name of a role; a
comparison of a size, such as Name("ndim"), with a Number; `==` or `!=` of Name("dtype") and the Name of a dtype. The
field is always on the left.
"""

from dataclasses import replace

from relaxc.compiler.spec.builtins import DTYPES, FIELDS, ROLES
from relaxc.compiler.spec.params import ParamValues, fold
from relaxc.compiler.syntax import tree
from relaxc.compiler.syntax.diagnostics import Collector, did_you_mean, join_words
from relaxc.compiler.syntax.formatter import short_text

MIRRORED = {"<": ">", "<=": ">=", ">": "<", ">=": "<=", "==": "==", "!=": "!="}
EXAMPLES = {
    "name": 'write the name in quotes: "*.norm.*"',
    "ndim": "write a test such as ndim < 2",
    "numel": "write a test such as numel > 4096",
    "rows": "write a test such as rows < 32",
    "columns": "write a test such as columns < 32",
    "dtype": "write a test such as dtype == bf16",
}
LONG_DTYPES = {
    "float16": "f16",
    "half": "f16",
    "bfloat16": "bf16",
    "float32": "f32",
    "float": "f32",
    "float64": "f64",
    "double": "f64",
}


def read_selector(e: tree.Expression, params: ParamValues, report: Collector) -> tree.Expression | None:
    """The normalized selector. Report an error and return None if `e` is not a valid one."""
    match e:
        case tree.Unary(operator="not"):
            operand = read_selector(e.operand, params, report)
            return None if operand is None else replace(e, operand=operand)
        case tree.Binary(operator="and" | "or"):
            left, right = read_selector(e.left, params, report), read_selector(e.right, params, report)
            return None if left is None or right is None else replace(e, left=left, right=right)
        case _:
            folded = fold(e, params, report)
            return None if folded is None else _check_test(folded, report)


def _check_test(e: tree.Expression, report: Collector) -> tree.Expression | None:
    match e:
        case tree.String():
            return e
        case tree.Name() if e.name in ROLES:
            return e
        case tree.Binary():
            return _comparison(e, report)
        case tree.Name() if e.name not in FIELDS:
            _report_unknown_name(e, report)
        case _:
            text = short_text(e)
            report.error("RX0210", f"`{text}` is not a test", e.span, help=EXAMPLES.get(text, EXAMPLES["ndim"]))
    return None


def _comparison(e: tree.Binary, report: Collector) -> tree.Expression | None:
    comparison = e if _is_field(e.left) else replace(e, operator=MIRRORED[e.operator], left=e.right, right=e.left)
    field = comparison.left
    if not isinstance(field, tree.Name) or field.name not in FIELDS:
        _report_no_field(e, report)
        return None
    if field.name == "name":
        return _name_test(comparison, report)
    if field.name == "dtype":
        return _dtype_test(comparison, report)
    return _number_test(comparison, field, report)


def _is_field(e: tree.Expression) -> bool:
    return isinstance(e, tree.Name) and e.name in FIELDS


def _report_unknown_name(e: tree.Name, report: Collector) -> None:
    help_ = did_you_mean(e.name, (*ROLES, *FIELDS)) or (
        f"the roles are {join_words(ROLES, 'and')}; the fields are {join_words(FIELDS, 'and')}; a name is quoted: "
        f'"{e.name}"'
    )
    report.error("RX0105", f"no role, field or param `{e.name}`", e.span, help=help_)


def _report_no_field(e: tree.Binary, report: Collector) -> None:
    names = [side for side in (e.left, e.right) if isinstance(side, tree.Name)]
    if role := next((side.name for side in names if side.name in ROLES), None):
        report.error("RX0210", f"the role `{role}` can't be compared", e.span, help=f"write `{role}` or `not {role}`")
    elif names:
        _report_unknown_name(names[0], report)
    else:
        help_ = f"compare {join_words(FIELDS)} with a value"
        report.error("RX0210", f"`{short_text(e)}` tests no property of a parameter", e.span, help=help_)


def _name_test(e: tree.Binary, report: Collector) -> tree.Expression | None:
    if e.operator not in ("==", "!=") or not isinstance(e.right, tree.String):
        report.error(
            "RX0210", "a name is compared with a string by == or !=", e.span, help='write name == "..." or just "..."'
        )
        return None
    test = replace(e.right, span=e.span)
    return test if e.operator == "==" else tree.Unary(e.span, "not", test)


def _dtype_test(e: tree.Binary, report: Collector) -> tree.Expression | None:
    written = e.right.value if isinstance(e.right, tree.String) else short_text(e.right)
    if e.operator not in ("==", "!="):
        report.error("RX0210", f"dtypes can't be compared by {e.operator}", e.span, help="compare them by == or !=")
    elif not isinstance(e.right, tree.Name) or written not in DTYPES:
        meant = LONG_DTYPES.get(written.removeprefix("torch."), written)
        help_ = f"write {meant}" if meant in DTYPES else f"dtypes are {join_words(DTYPES, 'and')}"
        report.error("RX0210", f"no dtype `{short_text(e.right)}`", e.right.span, help=help_)
    else:
        return e
    return None


def _number_test(e: tree.Binary, field: tree.Name, report: Collector) -> tree.Expression | None:
    if not isinstance(e.right, tree.Number):
        message = f"`{field.name}` is compared with `{short_text(e.right)}`, which is not a number"
        report.error("RX0210", message, e.right.span, help=f"write {field.name} {e.operator} 2")
        return None
    if _is_never_true(e.operator, e.right.value):
        label = f"{field.name} is a whole number from 0 up"
        report.error("RX0305", f"`{short_text(e)}` can never be true", e.span, label, "delete it")
        return None
    return e


def _is_never_true(operator: str, value: float) -> bool:
    return {"<": value <= 0, "<=": value < 0, "==": value < 0 or not value.is_integer()}.get(operator, False)
