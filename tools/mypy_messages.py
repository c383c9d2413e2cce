"""A plugin for mypy that reports a message or an error of ours in an f-string, or in ``str.format``.

Python would turn its commands into text there, and Prefect's UI could no longer show them as deployments. mypy itself
reports all other ways to do so by accident, such as ``join``, since a :class:`tasks.base.messages.Message` is no
``str``. Where text is intended, write ``str(message)`` or ``{message!s}``.
"""

from collections.abc import Callable
from pathlib import Path
from string import Formatter

from mypy.errorcodes import ErrorCode
from mypy.nodes import CallExpr, MemberExpr, StrExpr
from mypy.plugin import MethodContext, Plugin
from mypy.types import Instance, Type, UnionType, get_proper_type

FLATTENED_MESSAGE = ErrorCode("flattened-message", "Check that commands stay data until they are shown", "General")

#: Tests are not checked: they send nothing to Prefect's UI, and compare with text.
_TESTS = Path(__file__).resolve().parents[1] / "tests"
_CLASSES_WITH_COMMANDS = ("tasks.base.messages.Message", "tasks.errors.EtcdFlowsError")


class MessagePlugin(Plugin):
    """Checks the calls of ``str.format``, which mypy also makes of each field of an f-string."""

    def get_method_hook(self, fullname: str) -> Callable[[MethodContext], Type] | None:
        """Return the check for a method; None if there is none."""
        return _check_format_call if fullname == "builtins.str.format" else None


def _check_format_call(call: MethodContext) -> Type:
    if _converts_explicitly(call) or Path(call.api.path).resolve().is_relative_to(_TESTS):
        return call.default_return_type
    if any(_may_have_commands(argument_type) for types in call.arg_types for argument_type in types):
        text = "This may contain commands: make it a part of a Message, instead of formatting it"
        call.api.fail(text, call.context, code=FLATTENED_MESSAGE)
    return call.default_return_type


def _converts_explicitly(call: MethodContext) -> bool:
    """Whether all fields of the template have a conversion, such as ``!s``."""
    match call.context:
        case CallExpr(callee=MemberExpr(expr=StrExpr(value=template))):
            return all(conversion for _, field, _, conversion in Formatter().parse(template) if field is not None)
    return False


def _may_have_commands(value_type: Type) -> bool:
    proper_type = get_proper_type(value_type)
    if isinstance(proper_type, UnionType):
        return any(map(_may_have_commands, proper_type.items))
    return isinstance(proper_type, Instance) and any(map(proper_type.type.has_base, _CLASSES_WITH_COMMANDS))


def plugin(_version: str) -> type[Plugin]:
    """The entry point that mypy calls."""
    return MessagePlugin
