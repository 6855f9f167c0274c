"""Compares the OpenAPI description with a running node."""

import http.client
import json
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jsonschema
import openapi_spec_validator
import pytest

JOIN = {"stream": "mail", "consumer": "sender", "ttl_ms": "60000"}
PUT = {"key": "a", "value": {"base64": "/w=="}}
WEIGHTED_QUEUE = {"stream": "news", "weight": 0.5}
# Routes and requests, in an order in which each succeeds.
CALLS: list[tuple[str, Any]] = [
    ("kv/put", PUT),
    ("kv/get", {"key": "a"}),
    ("kv/increment", {"key": "n", "amount": "-2"}),
    ("kv/scan", {"end": {"unbounded": True}}),
    ("kv/transact", {"id": {"client": "7", "sequence": "1"}, "parts": [{"then": [{"put": PUT}]}]}),
    ("coordination/grant_lease", {"ttl_ms": "60000"}),
    ("coordination/list_leases", {}),
    ("snapshots/take", {}),
    ("streams/create", {"stream": "mail", "options": {"work": True}}),
    ("streams/publish", {"stream": "mail", "messages": [{"body": "hello"}]}),
    ("streams/fetch", {"join": JOIN}),
    ("streams/create", {"stream": "news", "options": {"work": True}}),
    ("streams/publish", {"stream": "news", "messages": [{"body": "hello"}]}),
    ("streams/fetch", {"join": {"consumer": "auditor", "ttl_ms": "60000"}, "queues": [WEIGHTED_QUEUE]}),
    ("streams/info", {"stream": "mail"}),
    ("streams/controls", {"stream": "mail"}),
]


@pytest.fixture(scope="module")
def description(site: Path) -> Any:
    return json.loads((site / "reference/openapi.json").read_text(encoding="utf-8"))


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    command = [os.environ["ATOLL_BIN"], "dev", "--nodes=1", "--port=0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as node:
        try:
            assert node.stdout
            endpoints = (re.search(r"clients (127\.0\.0\.1:\d+)", line) for line in node.stdout)
            yield next(filter(None, endpoints))[1]
        finally:
            node.terminate()


def post(address: str, route: str, request: Any) -> tuple[int, list[Any]]:
    """Returns the status and the lines of the response."""
    connection = http.client.HTTPConnection(address, timeout=120)
    try:
        connection.request("POST", f"/v1/{route}", json.dumps(request), {"Content-Type": "application/json"})
        response = connection.getresponse()
        return response.status, [json.loads(line) for line in response.read().splitlines()]
    finally:
        connection.close()


def validate(description: Any, body: Any, value: Any) -> None:
    """Also refuses fields that the description lacks."""
    schemas = {
        name: schema | {"additionalProperties": False} if "properties" in schema else schema
        for name, schema in description["components"]["schemas"].items()
    }
    jsonschema.validate(value, body["content"]["application/json"]["schema"] | {"components": {"schemas": schemas}})


def test_description_is_valid(description: Any) -> None:
    openapi_spec_validator.validate(description)


def test_routes_are_those_of_the_node(description: Any, address: str) -> None:
    _, [refusal] = post(address, "unknown/route", {})
    routes = refusal["error"]["message"].partition("there are ")[2].split(", ")
    assert sorted(description["paths"]) == routes


def test_requests_responses_and_errors_match(description: Any, address: str) -> None:
    for route, request in CALLS:
        operation = description["paths"][f"/v1/{route}"]["post"]
        validate(description, operation["requestBody"], request)
        status, responses = post(address, route, request)
        assert status == 200 and responses, (route, responses)
        for response in responses:
            validate(description, operation["responses"]["200"], response)
    status, [error] = post(address, "kv/get", {"keyspace": "nowhere", "key": "a"})
    assert status == 404
    validate(description, description["paths"]["/v1/kv/get"]["post"]["responses"]["default"], error)
