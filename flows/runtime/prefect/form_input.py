"""Values as people paste them into a form. Unlike a shell, a form passes on what was copied with them."""

import re
from collections.abc import Mapping
from typing import Any

from flows.declarations.options import FlowOptions
from tasks.base.messages import Message, Options
from tasks.errors import InputError

#: Our pages have no-break spaces in times, and chats add characters without a width.
_INVISIBLE_CHARACTERS = str.maketrans({"\u00a0": " ", "\u202f": " ", "\u200b": None, "\ufeff": None})
#: Advice and help texts put values in quotes.
_QUOTED = re.compile("[\"'`\u2018\u201c]([^\"'`\u2018\u2019\u201c\u201d]+)[\"'`\u2019\u201d]")
#: How they write the empty prefix, which selects all keys. A prefix of two quotes needs ``escaped:``.
_EMPTY_PREFIXES = ("''", '""')


def read_form_options(options_class: type[FlowOptions], parameters: Mapping[str, Any]) -> FlowOptions:
    """Create the options of a run of a deployment. Texts are trimmed, and the empty rows of lists are left out.

    Args:
        parameters: Those of the run, without ``cluster``.

    Raises:
        InputError: The values don't fit together, or one has characters that none may have.
    """
    values = dict(parameters)
    for option in options_class.options():
        value = values.get(option.name)
        if option.name == "prefixes" and isinstance(value, list):
            values[option.name] = ["" if text in _EMPTY_PREFIXES else text for text in value]
        if option.is_exact or not isinstance(value, str | list):
            continue
        texts = [_trim(text) for text in ([value] if isinstance(value, str) else value)]
        # A field is a text area, where Enter starts a new line.
        if any("\0" in text or ("\n" in text and option.name != "reason") for text in texts):
            field = Options(option.cli_flags[0]) if option.cli_flags else option.name
            raise InputError(Message(field, " has a line break or a NUL character"), remedy="remove that")
        values[option.name] = texts[0] if isinstance(value, str) else [text for text in texts if text]
    return options_class.from_parameters(values)


def _trim(text: str) -> str:
    text = text.translate(_INVISIBLE_CHARACTERS).strip()
    quoted = _QUOTED.fullmatch(text)
    return (quoted[1].strip() if quoted else "") or text
