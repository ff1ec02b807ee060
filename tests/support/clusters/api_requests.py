"""Checks a running coordinator against its OpenAPI document, with valid and invalid requests from schemathesis.

``test_openapi.py`` runs this script. It reads the arguments of `fuzz` from stdin and prints the result, both as JSON.
It needs its own process because Hypothesis takes values from the constants of all loaded modules: inside pytest, the
requests would depend on which other tests were loaded.

Random path parameters match nothing, so every second generated request uses the names of existing resources.
"""

import json
import os
import sys

import schemathesis
from hypothesis import HealthCheck, Phase, given, seed, settings
from schemathesis.checks import not_a_server_error
from schemathesis.core.failures import FailureGroup
from schemathesis.specs.openapi import checks

EXAMPLES = int(os.environ.get("API_EXAMPLES", "3"))
"""The number of valid requests, and of invalid ones, to generate per route."""
STREAMING_PATHS = {"/v1/events"}
DESTRUCTIVE_SUFFIXES = ("restore", "policy", "cancel")
"""These routes run last, because they remove resources that other routes need."""


def fuzz(url, token, document, fixtures):
    """Test all routes. Return the failures by route, the routes that succeeded at least once, and the other routes.

    `fixtures` maps each path parameter to the name of an existing resource. Under a route's label, such as ``POST
    /v1/keys``, it can have that route's own path parameters and its minimal ``query`` and ``body``.
    """
    conformance_checks = [
        checks.status_code_conformance,
        checks.content_type_conformance,
        checks.response_schema_conformance,
    ]
    failures = {}
    succeeded = set()

    def send(case, *, use_fixtures):
        label = case.operation.label
        if use_fixtures:
            case.path_parameters = {name: fixtures.get(label, fixtures).get(name, "x") for name in case.path_parameters}
        if isinstance(case.query, dict):
            case.query.pop("wait", None)
        if "/streams/" in label:
            case.query = {**(case.query or {}), "wait": "0s"}  # return one page instead of streaming
        if label.startswith("PUT /v1/coordinators") and isinstance(case.body, dict):
            case.body = dict.fromkeys(case.body, "")  # the coordinator is never given an address to connect to
        if isinstance(case.body, dict):
            case.body.pop("wait", None)
        response = case.call(base_url=url, headers={"Authorization": f"Bearer {token}"}, timeout=60)
        if response.status_code < 300:
            succeeded.add(label)
        try:
            # 503 says "not now", as during a rollback.
            case.validate_response(
                response, checks=conformance_checks + [not_a_server_error] * (response.status_code != 503)
            )
        except FailureGroup as group:
            details = "; ".join(f"{exception.title}: {exception.message[:400]}" for exception in group.exceptions)
            failures.setdefault(
                label, f"{case.path_parameters} {case.query} {case.body!r}: {response.text[:300]}: {details}"
            )
        return response.status_code

    operations = [parsed.ok() for parsed in schemathesis.openapi.from_dict(document).get_all_operations()]
    operations = [api_operation for api_operation in operations if api_operation.path not in STREAMING_PATHS]
    operations.sort(
        key=lambda route: (route.method != "get", route.path.endswith(DESTRUCTIVE_SUFFIXES), route.method == "delete")
    )
    for operation in operations:
        route_fixtures = fixtures.get(operation.label, {})
        names = {path_parameter.name: "" for path_parameter in operation.path_parameters}
        parts = {key: route_fixtures[key] for key in ("query", "body") if key in route_fixtures}
        # The fields that the document requires must be both necessary and sufficient.
        body = parts.get("body", {})
        label = operation.label
        content = operation.definition.raw.get("requestBody", {}).get("content", {})
        schema = content.get("application/json", {}).get("schema", {})
        alternatives = [option for constraint in schema.get("allOf", ()) for option in constraint["anyOf"]]
        chosen_alternatives = [key for option in alternatives for key in option["required"] if key in body]
        if sorted(body) != sorted([*schema.get("required", ()), *chosen_alternatives]):
            failures[label] = f"the test's body has {sorted(body)}, which is not what the document requires"
        for key in body:
            incomplete_body = {name: field_value for name, field_value in body.items() if name != key}
            if send(operation.Case(path_parameters=names, body=incomplete_body), use_fixtures=True) != 400:
                failures[label] = f"{key} is not required"
        refused = send(operation.Case(path_parameters=names, **parts), use_fixtures=True) == 400
        if refused and schema and not label.startswith("PUT /v1/coordinators"):
            failures[label] = "it needs more than the document requires"
    for operation in operations:
        if operation.query or operation.body:
            modes = list(schemathesis.GenerationMode)
        elif operation.path_parameters:
            modes = [schemathesis.GenerationMode.POSITIVE]
        else:
            continue
        for mode in modes:
            cases = []

            @seed(1)
            @settings(
                max_examples=EXAMPLES,
                database=None,
                deadline=None,
                phases=[Phase.generate],
                suppress_health_check=list(HealthCheck),
            )
            @given(operation.as_strategy(generation_mode=mode))
            def collect_cases(case):
                cases.append(case)  # noqa: B023 - it is called at once

            collect_cases()
            for number, case in enumerate(cases):
                send(case, use_fixtures=bool(number % 2))
    return failures, sorted(succeeded), sorted({api_operation.label for api_operation in operations} - succeeded)


if __name__ == "__main__":
    json.dump(fuzz(*json.load(sys.stdin)), sys.stdout)
