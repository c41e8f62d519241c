"""
Chooses the default *label* of a command, the text that operators see next to its lock.

The label is the name of the script or program. It is never an argument or a variable's value, which may contain a
secret. A *starter* is a program that only runs another command, such as ``nice`` or ``sudo``, and is skipped.
"""

import os
import re
import shlex
from collections.abc import Sequence
from itertools import dropwhile

#: For each starter: the letters of its options that take a value, and the number of its arguments before the command.
_STARTERS = {
    "env": ("auC", 0),
    "ionice": ("cnpPu", 0),
    "nice": ("n", 0),
    "nohup": ("", 0),
    "setsid": ("", 0),
    "sudo": ("CDghpRrTtUu", 0),
    "time": ("fo", 0),
    "timeout": ("ks", 1),
}

#: The long options of all starters that take a value.
_LONG_OPTIONS_WITH_VALUE = (
    "--adjustment --argv0 --chdir --chroot --class --classdata --close-from --command-timeout --format --group --host"
    " --kill-after --other-user --output --pgid --pid --prompt --role --signal --type --uid --unset --user"
).split()

_INTERPRETER = re.compile(r"(python|pypy|perl|ruby|node|php|bash|dash|ksh|zsh|sh)[\d.]*\Z")

#: For each interpreter: the letters of its known options without a value, and of those with a value. After any other
#: option, the next word may be program text or an argument, and contain a secret.
_INTERPRETER_OPTIONS = {
    "python": ("bBdEiIOPqRsSuvx", "WX"),
    "pypy": ("bBdEiIOPqRsSuvx", "WX"),
    "perl": ("anpstTuUwWS", "IMm"),
    "ruby": ("alnpswW", "CEIr"),
    "node": ("i", "Cr"),
    "php": ("nq", "cdz"),
}
#: The same two sets of letters for shells.
_SHELL_OPTIONS = ("abefhiklmnprtuvxBCEHPT", "oO")

#: Builtins that only prepare the shell for the work of a line.
_PREPARATION = frozenset((".", "cd", "export", "set", "source", "ulimit", "umask"))

#: Matches the start of an assignment, ``NAME=``.
_VARIABLE = re.compile(r"[^/=]+=")

#: One character that cannot open or close anything, or a harmless escape.
_SAFE_CHARACTER = r"""(?:[^'"`\\(){}#]|\\[%\w])"""
#: A sequence of such characters, in or outside quotes.
_SAFE_TEXT = rf"""(?:{_SAFE_CHARACTER}|'{_SAFE_CHARACTER}*+'|"{_SAFE_CHARACTER}*+")*+"""
#: An expansion of the shell whose end is certain: no bracket is inside it, not even in quotes or a comment. The three
#: forms are ``${…}`` other than a plain ``${NAME}``, ``$(…)``, and backticks. A ``$(…)`` with ``case`` is left out,
#: since the patterns of ``case`` end with a ")".
_EXPANSION = re.compile(
    rf"\$\{{(?!\w+\}}){_SAFE_TEXT}\}}|\$\((?![^()]*\bcase\b){_SAFE_TEXT}\)|`{_SAFE_TEXT}`"
)

#: The beginning of any other expansion, or of an array. Only a shell can find its end.
_OPENING = re.compile(r"\$\{(?!\w+\})|\$['\[]|`|(?<=[^\s&|;(])\(")

#: The maximum length of a label.
_MAX_LABEL_LENGTH = 60

#: How many words of a command are examined. This limits the recursion, since `_program_name` calls itself for each
#: starter.
_MAX_WORDS = 500


def label_of(command: Sequence[str], *, is_shell: bool = False) -> str | None:
    """
    Return the label of a command. If no name is found, return None, or "sh" for a line that was only partly read.

    Args:
        command: the program and its arguments; with `is_shell`, the words of a shell command line.
    """
    words = list(command)
    is_whole = True
    if is_shell:
        words, is_whole = _shell_words(" ".join(command))
        words = _after_preparation(words)
    words = words[:_MAX_WORDS]
    return os.path.basename(_program_name(words))[:_MAX_LABEL_LENGTH] or (None if is_whole else "sh")


def without_expansions(line: str) -> tuple[str, bool]:
    """
    Return a shell line that can be split into words without exposing a piece of a variable's value.

    After the first ``=``, each expansion that can contain spaces, such as ``$(…)``, becomes ``$_``. The line is cut at
    one whose end is uncertain. The second result is True if nothing was cut.
    """
    head, equals_sign, tail = line.partition("=")
    tail = equals_sign + _EXPANSION.sub("$_", _EXPANSION.sub("$_", tail))  # expansions can be nested
    certain, *cut_off = _OPENING.split(tail, maxsplit=1)
    return head + certain, not cut_off


def _shell_words(line: str) -> tuple[list[str], bool]:
    """Split a shell line into words, without its expansions. Also return whether these are all of its words."""
    line, is_whole = without_expansions(line)
    lexer = shlex.shlex(line, posix=True, punctuation_chars="();<>|&`")
    lexer.whitespace_split = True
    words: list[str] = []
    try:
        for word in lexer:
            # Drop the words that only open a subshell or a command, since variables may follow, as in (TOKEN=… make).
            if word not in "(`":
                words.append(word)
    except ValueError:  # a quote is open
        # If the line was cut, the cut may have left the quote open, so the words before it still count.
        return [] if is_whole else words, False
    return words, is_whole


def _after_preparation(words: list[str]) -> list[str]:
    """Return the words of a shell line from its first command that does some work; all words if there is none."""
    # A command starts after "&&" or ";". The lexer joins adjacent punctuation into one word, as in ");".
    starts = [0, *(index + 1 for index, word in enumerate(words[:-1]) if word.strip("()`") in ("&&", ";"))]
    return words[next((index for index in starts if _does_work(words[index : index + _MAX_WORDS])), 0) :]


def _does_work(words: list[str]) -> bool:
    """Return whether the first command in `words` does more than prepare the shell or set variables."""
    # A command that only sets variables reaches a separator, or the end of the words, which counts as ";".
    first = next(dropwhile(_VARIABLE.match, words), ";")
    return first not in _PREPARATION and first.strip("()`") not in ("&&", ";")


def _program_name(words: list[str]) -> str:
    """Return the script or program that finally runs, behind any assignments and starters; "" if there is none."""
    while words and _VARIABLE.match(words[0]):
        words = words[1:]
    if not words:
        return ""
    program = os.path.basename(words[0])
    if program in _STARTERS:
        letters_with_value, argument_count = _STARTERS[program]
        arguments = _after_options(words[1:], letters_with_value)
        options = words[1 : len(words) - len(arguments)]
        if program == "env" and any(re.match(r"-\w*S|--split", option) for option in options):
            # With ``-S`` or ``--split-string``, one word contains the whole command line.
            return program
        return _program_name(arguments[argument_count:]) or program
    return _script(program, words[1:]) if _INTERPRETER.match(program) else program


def _script(program: str, words: list[str]) -> str:
    """Return the script or Python module that the interpreter `program` runs; if in doubt, `program` itself."""
    kind = program.rstrip("0123456789.")
    flags, letters_with_value = _INTERPRETER_OPTIONS.get(kind, _SHELL_OPTIONS)
    while words and words[0].startswith("-"):
        option = words[0]
        words = words[1:]
        if option == "--":
            break
        if option.startswith("--") and "=" in option:
            continue
        # One word can have several options, as in ``-uWignore``. `value` is the rest of the word behind a letter. A
        # lone "-" counts as an unknown option.
        for value_start, letter in enumerate(option[1:] or "-", 2):
            value = option[value_start:]
            if letter == "m" and kind in ("python", "pypy"):
                return value or "".join(words[:1]) or program
            if letter in letters_with_value:
                # If the value is not in the same word, it is the next one.
                words = words if value else words[1:]
                break
            if letter not in flags:
                return program
    return words[0] if words else program


def _after_options(words: list[str], letters_with_value: str) -> list[str]:
    """Return the words after a starter's options and their values."""
    while words and words[0].startswith("-"):
        option = words[0]
        words = words[1:]
        if option == "--":
            break
        if _takes_next_word(option, letters_with_value):
            words = words[1:]
    return words


def _takes_next_word(option: str, letters_with_value: str) -> bool:
    """Return whether the value of a starter's option is the next word, as in ``-u app``, and not in ``-uapp``."""
    if option.startswith("--"):
        # A long option may be abbreviated.
        return any(name.startswith(option) for name in _LONG_OPTIONS_WITH_VALUE)
    # One word can have several options, as in ``-Eu``. The first that has a value takes the rest of the word.
    for index, letter in enumerate(option):
        if letter in letters_with_value:
            return index == len(option) - 1
    return False
