"""Describes the JSON routes in OpenAPI 3.1.

The rules are those of crates/gateway/src/json/atoll.rs. The site's tests compare the description with a running node.
"""

import re
from typing import Any

from .schema import Field, Message, Method, Schema

Json = dict[str, Any]

SERVICES = ["Kv", "Coordination", "Streams", "Snapshots", "Auth"]
WITHOUT_ROUTE = [("Streams", "Consume")]
TEXT: Json = {"type": "string"}
BASE64: Json = {"type": "string", "contentEncoding": "base64"}
UINT32: Json = {"type": "integer", "format": "int64", "minimum": 0, "maximum": 2**32 - 1}
UINT64: Json = {"type": "string", "format": "uint64", "pattern": "^[0-9]+$"}
SCALARS: dict[str, Json] = {
    "bool": {"type": "boolean"},
    "double": {"type": "number", "format": "double"},
    "string": TEXT,
    "bytes": {"$ref": "#/components/schemas/Bytes"},
    "uint32": UINT32,
    "fixed32": UINT32,
    "uint64": UINT64,
    "fixed64": UINT64,
    "int64": {"type": "string", "format": "int64", "pattern": "^-?[0-9]+$"},
}
BYTES: Json = {
    "description": "Text, or base64 for bytes that are not UTF-8.",
    "oneOf": [TEXT, {"type": "object", "properties": {"base64": BASE64}, "required": ["base64"]}],
}
ERROR: Json = {
    "type": "object",
    "required": ["code", "message", "happened", "retry"],
    "properties": {
        "code": TEXT | {"description": "The kind of error, such as `not_found`."},
        "message": TEXT,
        "happened": TEXT | {"enum": ["no", "maybe", "yes"], "description": "Whether the request took effect."},
        "retry": TEXT | {"enum": ["never", "now", "after"], "description": "Whether to send the request again."},
        "retry_after_ms": {"type": "integer", "description": "The time to wait, unless `retry` is `never`."},
        "cause": TEXT | {"description": "A finer reason than the code, such as `message_lost`."},
        "step": TEXT | {"description": "The refused part of a transaction, such as `parts[0].then[2]`."},
        "ticket": TEXT | {"description": "Names a transaction whose outcome is unknown, for `kv/txn_outcome`."},
    },
}
INTRODUCTION = (
    "Any node serves these routes on its client port. A request with an unknown field is refused. "
    "Numbers of 64 bits are strings, and a request may also give them as numbers."
)


def route(service: str, method: Method) -> str | None:
    if service not in SERVICES or (service, method.name) in WITHOUT_ROUTE:
        return None
    return f"/v1/{snake_case(service)}/{snake_case(method.name)}"


def snake_case(name: str) -> str:
    return re.sub(r"(?<=.)(?=[A-Z])", "_", name).lower()


def describe(schema: Schema, version: str) -> Json:
    paths, methods = {}, []
    for service in SERVICES:
        for method in schema.services[service].methods:
            if path := route(service, method):
                paths[path] = {"post": operation(service, method)}
                methods.append(method)
    types = {name: type_schema(name, schema) for name in sorted(schema.types_of(methods))}
    failed = {"type": "object", "required": ["error"], "properties": {"error": ERROR}}
    return {
        "openapi": "3.1.0",
        "info": {"title": "Atoll's JSON routes", "version": version, "description": INTRODUCTION},
        "servers": [{"url": "http://127.0.0.1:7400", "description": "The first node of `atoll dev`."}],
        "tags": [{"name": name, "description": schema.services[name].comment} for name in SERVICES],
        # A cluster without users needs no token.
        "security": [{}, {"token": []}],
        "paths": paths,
        "components": {
            "schemas": types | {"Bytes": BYTES, "ErrorResponse": failed},
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer", "description": "From `auth/login`."}},
        },
    }


def operation(service: str, method: Method) -> Json:
    request, response = "The request.", "The response."
    if method.streams_requests:
        request = "One or more requests, each on a line."
    if method.streams_responses:
        response = "One line for each response. If the call fails after its first line, its last line is the error."
    return {
        "operationId": snake_case(service + method.name),
        "tags": [service],
        "summary": f"{service}.{method.name}",
        "description": method.comment,
        "requestBody": body(method.request, request) | {"required": True},
        "responses": {
            "200": body(method.response, response),
            "default": body("ErrorResponse", "The call has failed. Decide by `happened` and `retry`."),
        },
    }


def body(name: str, description: str) -> Json:
    return {"description": description, "content": {"application/json": {"schema": reference(name)}}}


def reference(name: str) -> Json:
    return {"$ref": f"#/components/schemas/{name}"}


def type_schema(name: str, schema: Schema) -> Json:
    if enum := schema.enums.get(name):
        values = [f"`{value}`: {text}" for value, text in enum.values.items() if text]
        return {"type": "string", "enum": list(enum.values)} | described(enum.comment, *values)
    message = schema.messages[name]
    # Later versions add fields to responses, so other properties stay allowed.
    properties = {field.name: field_schema(field, schema) for field in message.fields}
    return {"type": "object", "properties": properties} | described(message.comment, *choices(message))


def choices(message: Message) -> list[str]:
    groups: dict[str, list[str]] = {}
    for field in message.fields:
        if field.oneof:
            groups.setdefault(field.oneof, []).append(f"`{field.name}`")
    return [f"At most one of {', '.join(names)} is present." for names in groups.values()]


def field_schema(field: Field, schema: Schema) -> Json:
    is_named = field.type in schema.messages or field.type in schema.enums
    value = reference(field.type) if is_named else SCALARS[field.type]
    return ({"type": "array", "items": value} if field.is_repeated else value) | described(field.comment)


def described(*paragraphs: str) -> Json:
    text = "\n\n".join(filter(None, paragraphs))
    return {"description": text} if text else {}
