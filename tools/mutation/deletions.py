"""Deletes a statement of a function, for which Cosmic Ray has no operator."""

import ast


def statements(source: str) -> list[ast.stmt]:
    """Returns the calls, awaits, assignments, raises and early returns of all functions, except log calls."""
    nodes = ast.walk(ast.parse(source))
    functions = [node for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    inside = {node for function in functions for node in ast.walk(function) if isinstance(node, ast.stmt)}
    last_returns = {function.body[-1] for function in functions if isinstance(function.body[-1], ast.Return)}
    return sorted(filter(_acts, inside - last_returns), key=lambda node: (node.lineno, node.col_offset))


def without(source: str, statement: ast.stmt) -> str:
    """Returns the source with `pass` in place of the statement."""
    assert statement.end_lineno is not None
    # Columns count bytes.
    lines = source.encode().splitlines(keepends=True)
    before = lines[statement.lineno - 1][: statement.col_offset]
    after = lines[statement.end_lineno - 1][statement.end_col_offset :]
    lines[statement.lineno - 1 : statement.end_lineno] = [before + b"pass" + after]
    return b"".join(lines).decode()


def _acts(statement: ast.stmt) -> bool:
    match statement:
        case ast.Expr(ast.Call(ast.Attribute(ast.Name("log")))) | ast.AnnAssign(value=None):
            return False
        case ast.Expr(value):
            return isinstance(value, ast.Call | ast.Await)
    return isinstance(
        statement, ast.Assign | ast.AugAssign | ast.AnnAssign | ast.Delete | ast.Raise | ast.Return
    )
