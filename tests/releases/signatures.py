"""Whether every call that fitted a recorded signature fits today's."""

import inspect
from inspect import Parameter

BY_POSITION = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
BY_NAME = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)


def breaks(was, now):
    """Yield what is wrong. Both are as in ``names.json``; `now` is None if the name is gone."""
    if now is None:
        yield "is gone"
    elif was.startswith("(") and now.startswith("("):
        yield from _of_parameters(_parameters(was), _parameters(now))
    elif was != now:
        yield f"was {was or 'no function'}, now {now or 'no function'}"


def _parameters(text):
    return inspect.signature(eval(f"lambda {text[1:-1]}: 0")).parameters


def _of_parameters(old, new):
    positions = [one for one in new.values() if one.kind in BY_POSITION]
    old_kinds, new_kinds = ({one.kind for one in each.values()} for each in (old, new))
    matched = set()
    for place, one in enumerate(old.values()):
        if one.kind not in (*BY_POSITION, *BY_NAME):
            if one.kind not in new_kinds and new.keys() <= old.keys():
                yield f"{one} is gone"
            continue
        at_place = positions[place] if place < len(positions) else None
        successor = new.get(one.name) if one.kind in BY_NAME else at_place
        if successor is None:
            # If two releases name a position differently, a new ``**`` takes the older name.
            if (
                one.kind in BY_POSITION and at_place is None
            ) or Parameter.VAR_KEYWORD not in new_kinds - old_kinds:
                yield f"{one.name} is gone"
            continue
        matched.add(successor.name)
        if one.kind in BY_POSITION and successor is not at_place:
            yield f"{one.name} has left its position"
        if one.kind in BY_NAME and successor.kind not in BY_NAME:
            yield f"{one.name} cannot be given by name"
        if one.default is not one.empty and successor.default is one.empty:
            yield f"{one.name} has lost its default"
    for one in new.values():
        if one.name not in matched and one.default is one.empty and one.kind in (*BY_POSITION, *BY_NAME):
            yield f"{one.name} is new and required"
