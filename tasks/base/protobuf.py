"""Declares protobuf messages without generated code, and decodes them."""

from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.message import DecodeError

_Field = descriptor_pb2.FieldDescriptorProto
_SCALAR_TYPES = {int: _Field.TYPE_UINT64, bytes: _Field.TYPE_BYTES, bool: _Field.TYPE_BOOL}
_pool = descriptor_pool.DescriptorPool()


def declare_message(message_name: str, /, *, repeated: tuple[str, ...] = (), **fields: tuple[int, Any]) -> Any:
    """Return the class of a message. Each field has a number and a type: int, bytes, bool, or an earlier message."""
    file = descriptor_pb2.FileDescriptorProto(name=f"{message_name}.proto")
    message = file.message_type.add(name=message_name)
    for name, (number, kind) in fields.items():
        label = _Field.LABEL_REPEATED if name in repeated else _Field.LABEL_OPTIONAL
        field = message.field.add(name=name, number=number, label=label)
        if kind in _SCALAR_TYPES:
            field.type = _SCALAR_TYPES[kind]
        else:
            field.type, field.type_name = _Field.TYPE_MESSAGE, f".{kind.DESCRIPTOR.name}"
            if kind.DESCRIPTOR.file.name not in file.dependency:
                file.dependency.append(kind.DESCRIPTOR.file.name)
    _pool.Add(file)
    return message_factory.GetMessageClass(_pool.FindMessageTypeByName(message_name))


def parse_message(message_class: Any, data: bytes) -> Any:
    """Decode a message.

    Raises:
        ValueError: The data is not protobuf.
    """
    try:
        return message_class.FromString(data)
    except DecodeError as error:
        raise ValueError(str(error)) from None


def parse_exact_message(message_class: Any, data: bytes) -> Any:
    """Decode a message of which all fields are declared, where damage or another kind of message has to be noticed.

    Raises:
        ValueError: The data is not protobuf, or has an unknown field.
    """
    message = parse_message(message_class, data)
    size = message.ByteSize()
    message.DiscardUnknownFields()
    if message.ByteSize() != size:
        raise ValueError("unknown field")
    return message
