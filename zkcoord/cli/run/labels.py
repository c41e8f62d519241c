"""Chooses a command's label: the name of its script or program, never an argument, which may contain a secret."""

import os
import re
import shlex
from collections.abc import Sequence
from itertools import dropwhile

#: Programs that run another command: their options that take a value, and the number of arguments before the command.
_STARTERS = {
    "env": ("uC", 0),
    "ionice": ("cnpPu", 0),
    "nice": ("n", 0),
    "nohup": ("", 0),
    "setsid": ("", 0),
    "sudo": ("CDghpRrTtUu", 0),
    "time": ("fo", 0),
    "timeout": ("ks", 1),
}

_INTERPRETER = re.compile(r"(python|pypy|perl|ruby|node|php|bash|dash|ksh|zsh|sh)[\d.]*\Z")

#: Known options of interpreters: those without a value, and those with one. After any other option, the next word may
#: be program text or an argument, and contain a secret.
_OPTIONS = {
    "python": ("bBdEiIOPqRsSuvx", "WX"),
    "pypy": ("bBdEiIOPqRsSuvx", "WX"),
    "perl": ("anpstTuUwWS", "IMm"),
    "ruby": ("alnpswW", "CEIr"),
    "node": ("i", "Cr"),
    "php": ("nq", "cdz"),
}
_OF_SHELLS = ("abefhiklmnprtuvxBCEHPT", "oO")

#: Builtins that only prepare the shell for the work of a line.
_PREPARATION = frozenset((".", "cd", "export", "set", "source", "ulimit", "umask"))

_VARIABLE = re.compile(r"[^/=]+=")

#: An expansion of the shell whose end is certain: no bracket is inside it, not even in quotes or a comment.
_QUOTED = r"""(?:[^'"`\\(){}#]|\\[%\w])"""
_PLAIN = rf"""(?:{_QUOTED}|'{_QUOTED}*+'|"{_QUOTED}*+")*+"""
_EXPANSION = re.compile(rf"\$\{{(?!\w+\}}){_PLAIN}\}}|\$\((?![^()]*\bcase\b){_PLAIN}\)|`{_PLAIN}`")

#: The beginning of any other, or of an array. Only a shell can tell where it ends.
_OPENING = re.compile(r"\$\{(?!\w+\})|\$['\[]|`|(?<=[^\s&|;(])\(")

#: Longest label.
_LENGTH = 60


def label_of(command: Sequence[str], *, is_shell: bool = False) -> str | None:
    """
    Return the label of a command; None if it is empty.

    Args:
        command: the program and its arguments; with `is_shell`, the words of a shell command line.
    """
    words = list(command)
    is_whole = True
    if is_shell:
        words, is_whole = _shell_words(" ".join(command))
        words = _after_preparation(words)
    words = words[:500]  # `_name` calls itself for each starter.
    return os.path.basename(_name(words))[:_LENGTH] or (None if is_whole else "sh")


def without_expansions(line: str) -> tuple[str, bool]:
    """Return a shell line as far as no word can be a piece of a variable's value, and whether that is all of it."""
    before, sign, rest = line.partition("=")
    rest = sign + _EXPANSION.sub("$_", _EXPANSION.sub("$_", rest))  # one may contain another
    certain, *doubtful = _OPENING.split(rest, maxsplit=1)
    return before + certain, not doubtful


def _shell_words(line: str) -> tuple[list[str], bool]:
    """Split a line `without_expansions`; also return whether these are all of its words."""
    line, is_whole = without_expansions(line)
    lexer = shlex.shlex(line, posix=True, punctuation_chars="();<>|&`")
    lexer.whitespace_split = True
    words: list[str] = []
    try:
        for word in lexer:
            if word not in "(`":  # variables may follow, as in (TOKEN=… make)
                words.append(word)
    except ValueError:  # a quote is open
        return [] if is_whole else words, False
    return words, is_whole


def _after_preparation(words: list[str]) -> list[str]:
    """Return a shell line from its first command that does some work, if it has one."""
    starts = [0, *(at + 1 for at, word in enumerate(words[:-1]) if word.strip("()`") in ("&&", ";"))]
    return words[next((at for at in starts if _does_work(words[at : at + 500])), 0) :]


def _does_work(words: list[str]) -> bool:
    """A command that only sets variables prepares the shell, too."""
    first = next(dropwhile(_VARIABLE.match, words), ";")
    return first not in _PREPARATION and first.strip("()`") not in ("&&", ";")


def _name(words: list[str]) -> str:
    """Return the script or program that finally runs."""
    while words and _VARIABLE.match(words[0]):
        words = words[1:]
    if not words:
        return ""
    program = os.path.basename(words[0])
    if program in _STARTERS:
        valued, count = _STARTERS[program]
        arguments = _arguments(words[1:], valued)
        options = words[1 : len(words) - len(arguments)]
        if program == "env" and any(re.match(r"-\w*S|--split", option) for option in options):
            return program  # one word contains the whole command line
        return _name(arguments[count:]) or program
    return _script(program, words[1:]) if _INTERPRETER.match(program) else program


def _script(program: str, words: list[str]) -> str:
    """Return the script that an interpreter runs, or the interpreter itself if in doubt."""
    kind = program.rstrip("0123456789.")
    flags, valued = _OPTIONS.get(kind, _OF_SHELLS)
    while words and words[0].startswith("-"):
        option = words[0]
        words = words[1:]
        if option == "--":
            break
        if option.startswith("--") and "=" in option:
            continue
        for place, letter in enumerate(option[1:] or "-", 2):
            value = option[place:]
            if letter == "m" and kind in ("python", "pypy"):
                return value or "".join(words[:1]) or program
            if letter in valued:
                words = words if value else words[1:]
                break
            if letter not in flags:
                return program
    return words[0] if words else program


def _arguments(words: list[str], valued: str) -> list[str]:
    while words and words[0].startswith("-"):
        option = words[0]
        words = words[1:]
        if option == "--":
            break
        if len(option) == 2 and option[1] in valued:
            words = words[1:]
    return words
