"""The sections of a page. A member that several classes share is described once, and a twin by its differences."""

import enum
import importlib
import inspect
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from api_reference import contents
from api_reference.docstrings import differences, for_threads, markdown
from api_reference.signatures import is_awaited, parameters_of, result_of, signature


@dataclass
class Section:
    """A heading and its Markdown, in which `pages` makes the names links."""

    level: int
    title: str
    text: str
    signature: str = ""
    #: Words of the text that mean an argument, even if a member or function has the same name.
    arguments: set[str] = field(default_factory=set)


class Page:
    """The sections for the names of one module."""

    def __init__(self, module: str) -> None:
        self.module = module
        self.file = f"{module.rpartition('.')[2]}.md"
        self.sections: list[Section] = []
        #: The title of the section that describes each name and each ``Class.member``.
        self.titles: dict[str, str] = {}
        #: The title and the result of each member so far, by its name and function.
        self._described: dict[tuple[str, object], tuple[str, str]] = {}
        exported = importlib.import_module(module)
        names = list(exported.__all__)
        self._values = {name: getattr(exported, name) for name in names}
        for name, home in contents.UNEXPORTED.get(module, {}).items():
            self._values[name] = getattr(importlib.import_module(home), name)
        self.groups = {heading: text.split() for heading, text in contents.GROUPS[module].items()}

        for heading, group in self.groups.items():
            self.sections.append(Section(2, heading, self._introduction(group[0])))
            for name in group:
                self._add(name)
        self.errors = sorted(
            (n for n in names if n.endswith("Error")), key=lambda n: (n != "ZkCoordError", n)
        )
        if self.errors:
            self.sections.append(Section(2, "Errors", ""))
        for name in self.errors:
            self._add(name)
        if missing := sorted(set(names) - set(self.titles)):
            raise LookupError(f"add {missing} to the groups of {module} in scripts/api_reference/contents.py")

    def _introduction(self, name: str) -> str:
        """Return the problem, guarantee, cost and limits of a recipe, from the head of its module."""
        if self.module != "zkcoord.recipes":
            return ""
        module = importlib.import_module(self._values[name].__module__.removesuffix("_async"))
        return f"{_text(module)}\n**Module.** `{module.__name__}`\n"

    def _section(self, level: int, title: str, value: Any, text: str, shown: str = "") -> Section:
        arguments = {re.split(r"[:=]", one)[0].lstrip("*") for one in parameters_of(value) or ()}
        self.titles[title] = title
        self.sections.append(Section(level, title, text, shown, arguments))
        return self.sections[-1]

    def _add(self, name: str) -> None:
        value = self._values[name]
        if name in contents.VALUES:
            self._section(3, name, None, contents.VALUES[name] + "\n")
        elif isinstance(value, enum.EnumType):
            self._section(3, name, None, f"{_text(value)}\nValues: {_listed(one.name for one in value)}.\n")
        else:
            shown = "" if contents.RETURNED.fullmatch(name) else signature(name, value)
            section = self._section(3, name, value, _text(value), shown)
            if name in contents.UNEXPORTED.get(self.module, ()):
                section.text += f"\n`{self.module}` does not export this class.\n"
            if inspect.isclass(value):
                self._add_members(section, value)
        for twin in (f"Async{name}", f"{name}_async"):
            if twin in self._values:
                self._add_twin(twin, name)

    def _add_members(self, section: Section, owner: type) -> None:
        """Add a section for each member that has none yet. The class's own `section` points to the others."""
        bases = [one.__name__ for one in owner.__mro__[1:] if self._values.get(one.__name__) is one]
        if issubclass(owner, Exception):
            bases = [one.__name__ for one in owner.__bases__]
        if bases:
            section.text += f"\n**Bases:** {_listed(bases)}.\n"
        shared: dict[str, list[str]] = {}
        for name, member in members_of(owner).items():
            title, result = f"{section.title}.{name}", result_of(member, owner)
            first, first_result = self._described.setdefault((name, member), (title, result))
            self.titles[title] = first
            if first == title:
                self._section(4, title, member, _text(member), signature(name, member, owner))
            elif (other := first.partition(".")[0]) not in bases:
                note = "" if result == first_result else f" (returns `{result}`)"
                shared.setdefault(other, []).append(f"[`{name}`](#{anchor(first)}){note}")
        for other, names in shared.items():
            section.text += f"\n**As in `{other}`:** {', '.join(names)}.\n"

    def _add_twin(self, name: str, original: str) -> None:
        value, sync = self._values[name], self._values[original]
        is_own_text = for_threads(_text(value)).split()[:4] != for_threads(_text(sync)).split()[:4]
        if is_own_text:  # its docstring was written as a list of differences
            text, shown, points = _text(value), signature(name, value), []
        else:
            text = f"`{original}` {'as a coroutine' if is_awaited(value) else 'for asyncio'}.\n"
            shown, points = "", differences(_text(value), _text(sync))
            if not contents.RETURNED.fullmatch(name) and (added := _added_parameters(value, sync)):
                shown = f"{name}(..., {', '.join(added)})"
        points += self._member_differences(name, original)
        if is_own_text and points:
            text += "\n**Members:**\n"
        text += "".join(f"\n- {one}" for one in points)
        self._section(3 if inspect.isclass(value) else 4, name, value, text, shown)

    def _member_differences(self, twin: str, original: str) -> list[str]:
        """Return how the members of a twin differ. Those that it shares with an earlier twin are described there."""
        members, sync = members_of(self._values[twin]), members_of(self._values[original])
        points, earlier = [], set()
        if awaited := [name for name, member in members.items() if is_awaited(member)]:
            points.append(f"Coroutines: {_listed(awaited)}.")
        if missing := [name for name in sync if name not in members]:
            points.append(f"It has no {_listed(missing)}.")
        for name, member in members.items():
            if name not in sync:
                points.append(
                    f"`{' '.join(signature(name, member).split())}`: {' '.join(_text(member).split())}"
                )
                continue
            first = self.titles[f"{twin}.{name}"] = self.titles[f"{original}.{name}"]
            said = [f"Takes `{one}`." for one in _added_parameters(member, sync[name])]
            said += differences(_text(member), _text(sync[name]))
            if said and first == f"{original}.{name}":
                points.append(f"In `{name}`: {' '.join(said)}")
            elif said:
                earlier.add(f"Async{first.partition('.')[0]}")
        return [*points, f"See also {_listed(sorted(earlier))}."] if earlier else points


def anchor(heading: str) -> str:
    """Return the anchor of a heading, as GitHub makes it."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def members_of(value: Any) -> dict[str, Any]:
    """Return the methods and properties of a class that are for users, by name."""
    members = {}
    for base in getattr(value, "__mro__", ()):
        for name in vars(base) if base.__module__.startswith("zkcoord") else ():
            member = getattr(value, name, None)
            if name.startswith("_") or contents.INTERNAL.fullmatch(f"{value.__name__}.{name}"):
                continue
            if not (isinstance(member, property) or inspect.isfunction(member) or inspect.ismethod(member)):
                continue  # a constant or a field
            text = " ".join(_text(member).split())
            # `Grant` has a placeholder for each member of `ZkGrant`.
            if text and "For zkcoord itself" not in text and not text.startswith("Only with ZooKeeper; see"):
                members[name] = member
    return {name: members[name] for name in contents.FIRST if name in members} | members


def _added_parameters(twin: Any, sync: Any) -> list[str]:
    known = {for_threads(one) for one in parameters_of(sync) or ()}
    return [one for one in parameters_of(twin) or () if for_threads(one) not in known]


def _text(value: Any) -> str:
    return markdown(inspect.getdoc(value))


def _listed(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)
