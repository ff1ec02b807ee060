"""Has schemathesis send valid and invalid requests to each route. It reads its arguments and writes its result as JSON.

It is a process of its own because Hypothesis draws from the constants of all loaded modules. Among other tests, each
run would send other requests. Names that are drawn find nothing, so every other request gets those of things that are
there.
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
"""Of each route: so many valid requests, and so many others."""
ENDLESS = {"/v1/events"}
LAST = ("restore", "policy", "cancel")
"""These take away what other routes look at."""


def fuzz(url, token, document, there):
    """Returns the failures, the routes that have answered with success, and the others."""
    wanted = [checks.status_code_conformance, checks.content_type_conformance, checks.response_schema_conformance]
    failures, succeeded = {}, set()

    def send(case, *, real):
        label = case.operation.label
        if real:
            case.path_parameters = {name: there.get(label, there).get(name, "x") for name in case.path_parameters}
        if isinstance(case.query, dict):
            case.query.pop("wait", None)
        if "/streams/" in label:
            case.query = {**(case.query or {}), "wait": "0s"}  # a page, and no stream
        if label.startswith("PUT /v1/coordinators") and isinstance(case.body, dict):
            case.body = dict.fromkeys(case.body, "")  # the coordinator is never given an address to connect to
        if isinstance(case.body, dict):
            case.body.pop("wait", None)
        answer = case.call(base_url=url, headers={"Authorization": f"Bearer {token}"}, timeout=60)
        if answer.status_code < 300:
            succeeded.add(label)
        try:
            # 503 says "not now", as during a rollback.
            case.validate_response(answer, checks=wanted + [not_a_server_error] * (answer.status_code != 503))
        except FailureGroup as group:
            said = "; ".join(f"{exception.title}: {exception.message[:400]}" for exception in group.exceptions)
            failures.setdefault(
                label, f"{case.path_parameters} {case.query} {case.body!r}: {answer.text[:300]}: {said}"
            )
        return answer.status_code

    operations = [parsed.ok() for parsed in schemathesis.openapi.from_dict(document).get_all_operations()]
    operations = [api_operation for api_operation in operations if api_operation.path not in ENDLESS]
    operations.sort(key=lambda each: (each.method != "get", each.path.endswith(LAST), each.method == "delete"))
    for operation in operations:
        special = there.get(operation.label, {})
        names = {path_parameter.name: "" for path_parameter in operation.path_parameters}
        parts = {key: special[key] for key in ("query", "body") if key in special}
        # What the document requires is needed, and is enough.
        body, label = parts.get("body", {}), operation.label
        content = operation.definition.raw.get("requestBody", {}).get("content", {})
        schema = content.get("application/json", {}).get("schema", {})
        either = [key for alternative in schema.get("anyOf", ()) for key in alternative["required"] if key in body]
        if sorted(body) != sorted([*schema.get("required", ()), *either]):
            failures[label] = f"the test's body has {sorted(body)}, which is not what the document requires"
        for key in body:
            less = {name: field_value for name, field_value in body.items() if name != key}
            if send(operation.Case(path_parameters=names, body=less), real=True) != 400:
                failures[label] = f"{key} is not required"
        refused = send(operation.Case(path_parameters=names, **parts), real=True) == 400
        if refused and schema and not label.startswith("PUT /v1/coordinators"):
            failures[label] = "it needs more than the document requires"
    for operation in operations:
        takes = operation.query or operation.body
        modes = list(schemathesis.GenerationMode) if takes else [schemathesis.GenerationMode.POSITIVE]
        for mode in modes if takes or operation.path_parameters else ():
            sent = []

            @seed(1)
            @settings(
                max_examples=EXAMPLES,
                database=None,
                deadline=None,
                phases=[Phase.generate],
                suppress_health_check=list(HealthCheck),
            )
            @given(operation.as_strategy(generation_mode=mode))
            def drawn(case):
                sent.append(case)  # noqa: B023 - it is called at once

            drawn()
            for number, case in enumerate(sent):
                send(case, real=bool(number % 2))
    return failures, sorted(succeeded), sorted({api_operation.label for api_operation in operations} - succeeded)


if __name__ == "__main__":
    json.dump(fuzz(*json.load(sys.stdin)), sys.stdout)
