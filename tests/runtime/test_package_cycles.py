"""
Threads that import different modules at the same time never wait for each other in a circle.

If the import of a module loads its package, Python keeps that package locked until the module is done. That is harmless
unless the module needs one outside the package which imports from the package.
"""

import ast
from functools import cache
from pathlib import Path

import zkcoord

ROOT = Path(zkcoord.__file__).parents[1]
FILES = {
    ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path
    for path in ROOT.glob("zkcoord/**/*.py")
}
PACKAGES = {name for name, path in FILES.items() if path.name == "__init__.py"}


def named(node, with_lazy):
    if isinstance(node, ast.Import | ast.ImportFrom):
        if with_lazy or not node.is_lazy:
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            yield from (prefix + alias.name for alias in node.names)
    elif not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.expr):
        for child in ast.iter_child_nodes(node):
            yield from named(child, with_lazy)


def is_in(module, package):
    return f"{module}.".startswith(f"{package}.")


@cache
def imports(module):
    """Lazy names count, since a dataclass resolves them. Those of a package are only its index."""
    names = named(ast.parse(FILES[module].read_text("utf-8")), with_lazy=module not in PACKAGES)
    return {name.rsplit(".", cut)[0] for name in names for cut in range(name.count(".") + 1)} & FILES.keys()


def is_imported_back(package):
    inside = {module for module in FILES if is_in(module, package)}
    reached, new = set(), inside
    while new:
        reached |= new
        new = set().union(*map(imports, new)) - reached
    return any(imports(module) & inside for module in reached - inside)


def test_a_package_in_a_circle_is_loaded_with_its_parent():
    in_circles = set(filter(is_imported_back, PACKAGES))

    assert "zkcoord._stores.leases.shared" in in_circles
    assert set() == {name for name in in_circles if name not in imports(name.rpartition(".")[0])}
