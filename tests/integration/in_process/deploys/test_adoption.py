"""Release 0.8.0 leaves open turns at each of its levels, and this version continues them.

The turns are those of ``adopted_program.py``. Each acts, waits for an approval, and then ships.
"""

import json
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from cleancut.testing import StandInModel
from tests.e2e.deploys.two_releases import LAST_RELEASE, extract
from tests.support.clusters.cli_cluster import ENVIRONMENT, ROOT

pytestmark = pytest.mark.timeout(600)

PROGRAM = Path(__file__).with_name("adopted_program.py").read_text(encoding="utf-8")
FOR_THE_PAYEE = ["plain", "mail", "send", "call", "child", "agent_mail", "nested", "once"]
"""Their action depends on ``PAYEE``, and has nothing random."""
AT_ALL_LEVELS = [*FOR_THE_PAYEE, "sleep", "mails_at_once", "model"]
BELOW_3 = [*AT_ALL_LEVELS, "random_waits", "caught", "agent_caught"]
WITH_RANDOM_VALUES = ["mail_with_nonce", "trace_id", "rotated_key"]
WITH_MISTAKES = ["commit", "loop", "instalments", "attribute", "agent_call", "change_in_step", "rejection"]
AT_LEVEL_0 = [*BELOW_3, *WITH_RANDOM_VALUES, *WITH_MISTAKES, "random_send", "agent_random_sleep", "model_trace"]
ACTIONS = {
    "mails_at_once": ["ann", "bob", "cy"],
    "instalments": ["ann"] * 3,
    "caught": ["looked-up", "ann"],
    "agent_caught": ["looked-up", "ann"],
    "model": [],
    "model_trace": [],
    "model_order": [],
}
"""What a case does before it ships, unless that is to pay or mail Ann once."""
UNRELATED_EDIT = {"FEATURES = 1": "FEATURES = 2"}


@pytest.fixture(scope="module")
def old_code(tmp_path_factory):
    folder = tmp_path_factory.mktemp("release") / "code"
    extract(LAST_RELEASE, folder)
    return folder


class Shop:
    def __init__(self, folder, old_code):
        self.folder = folder
        self.old_code = old_code
        self.cases = []
        self.model_requests = 0
        self.order = "A1234567"

    def begin(self, level, cases):
        self.cases = cases
        assert self._run(self.old_code, "begin", {"strict": level}, {}) == {}

    def replay(self, edits=None):
        """Return the reasons of the cases that stop."""
        return self._run(ROOT, "replay", {}, edits or {})

    def finish(self, edits=None):
        assert self._run(ROOT, "finish", {}, edits or {}) == {}
        done = Counter((self.folder / "world.txt").read_text().splitlines())
        actions = ((case, action) for case in self.cases for action in [*ACTIONS.get(case, ["ann"]), "shipped"])
        assert done == Counter(f"{case} {action}" for case, action in actions)

    def check(self, edits=None):
        """Return the findings of ``cleancut check``."""
        self._write(edits or {})
        arguments = ["-m", "cleancut", "check", "--app", "shop:HOSTS", "--dir", "data", "--json", "--timeout", "60"]
        return json.loads(self._python(ROOT, arguments).stdout)["findings"]

    def _write(self, edits):
        source = PROGRAM
        for old, new in edits.items():
            assert old in source
            source = source.replace(old, new)
        (self.folder / "shop.py").write_text(source)

    def _answer(self, _call):
        self.model_requests += 1
        return "Dear customer"

    def _python(self, code, arguments):
        # The model's server has another port in each run.
        with StandInModel(self._answer) as model:
            variables = ENVIRONMENT | {"PYTHONPATH": str(code), "MODEL_URL": model.url, "ORDER": self.order}
            command = [sys.executable, *arguments]
            return subprocess.run(command, cwd=self.folder, env=variables, capture_output=True, text=True, check=False)

    def _run(self, code, phase, settings, edits):
        self._write(edits)
        done = self._python(code, ["shop.py", phase, json.dumps(settings), *self.cases])
        assert done.returncode == 0, done.stderr
        assert "is tried again" not in done.stderr
        return json.loads(done.stdout)


@pytest.fixture
def shop(tmp_path, old_code):
    return Shop(tmp_path, old_code)


@pytest.mark.thorough(but=["0", "2"])
@pytest.mark.parametrize(
    ("level", "cases"), [(0, AT_LEVEL_0), (1, BELOW_3), (2, BELOW_3), (3, AT_ALL_LEVELS)], ids=list("0123")
)
def test_an_open_turn_continues_through_the_upgrade_and_further_restarts(shop, level, cases):
    shop.begin(level, cases)

    assert shop.replay() == {}
    assert shop.replay() == {}
    shop.finish()
    assert shop.model_requests == len({"model", "model_trace"}.intersection(cases))


@pytest.mark.thorough(but=["0"])
@pytest.mark.parametrize("level", [0, 2])
def test_an_edit_after_the_adoption_stops_the_turn_until_it_is_reverted(shop, level):
    cases = FOR_THE_PAYEE + (WITH_RANDOM_VALUES if level == 0 else [])
    shop.begin(level, [*cases, "sleep"])
    assert shop.replay() == {}

    stopped = shop.replay({'PAYEE = "ann"': 'PAYEE = "bob"', "PAUSE = 0.01": "PAUSE = 0.02"})

    assert sorted(stopped) == sorted(shop.cases)
    shop.finish()


@pytest.mark.parametrize("is_adopted_first", [False, True], ids=["with the upgrade", "in a later deploy"])
def test_the_remedy_for_a_random_value_stops_no_open_turn(shop, is_adopted_first):
    shop.begin(0, ["trace_id"])
    (finding,) = shop.check()
    assert 'inside the step, and pass diverged="replay"' in json.dumps(finding).replace("\\", "")
    if is_adopted_first:
        assert shop.replay() == {}

    shop.finish(
        {
            "note(ctx, trace and payee)\n\n    await ctx.step(charge)": "note(ctx, uuid.uuid4() and payee)\n\n"
            '    await ctx.step(charge, diverged="replay")'
        }
    )


def test_values_that_have_varied_do_not_stop_a_later_deploy(shop):
    shop.begin(0, [*WITH_RANDOM_VALUES, "mail", "random_send", "agent_caught"])
    assert shop.replay() == {}

    shop.finish(UNRELATED_EDIT)


def test_the_upgrade_may_declare_a_read_whose_error_was_caught(shop):
    shop.begin(0, ["caught", "agent_caught", "mail", "trace_id"])
    declared = {"ctx.step(look_up, kind)": "ctx.step(look_up, kind, repeatable=True)"}

    assert shop.replay(declared) == {}
    shop.finish(declared)


@pytest.mark.thorough
def test_a_turn_with_a_script_does_not_get_the_answer_about_another_order(shop):
    shop.begin(3, ["model_order"])
    shop.order = "B7654321"

    shop.finish()
    assert shop.model_requests == len(["A1234567", "B7654321"])


def checks_named_in(findings):
    """Return each finding's level, the case that it is about, and its check."""
    named = set()
    for finding in findings:
        case = re.search(r"(\w+)/", f"{finding['agent']} {finding['text']}")
        check = re.search(r"\[check: (.*)\]", finding["text"])
        named.add((finding["level"], case and case[1], check and check[1]))
    return named


def test_check_warns_of_a_replaced_kind_but_not_of_one_that_is_only_added_or_removed(shop):
    shop.begin(3, ["plain"])
    # No message has reached ``quote``, but 0.8.0 did not record which kinds were used.
    removed = {"QuotingAgent, PricingAgent]": "PricingAgent]"}
    added = {"record_model_calls()\n": 'class Offer(QuotingAgent, kind="offer"): ...\n\n\nrecord_model_calls()\n'}
    added["payment, Inbox]"] = "payment, Inbox, Offer]"

    (finding,) = shop.check(removed | added)
    assert finding["level"] == "warning"
    assert "the kind quote is gone and offer is new" in finding["text"]
    assert finding["text"].endswith("[check: renamed-kind]")
    assert shop.check(added) == []
    assert shop.check(removed) == []


def test_check_names_what_will_stop_new_turns_until_it_is_declared(shop):
    shop.begin(0, ["price", "caught", "trace_id", "rotated_key", "random_send"])
    stored_only = {("warning", "quote", "known-outcome"), ("warning", "quote", "idempotent-effect")}
    random_values = {
        ("warning", "trace_id", "changed-bound-value"),
        ("warning", "rotated_key", "changed-bound-value"),
        ("warning", "random_send", "changed-send"),
    }
    reads = {("warning", "price", "idempotent-effect"), ("warning", "caught", "known-outcome")}
    assert checks_named_in(shop.check()) == stored_only | random_values | reads

    declared = {"idempotent=True)\n        await ctx.step(pay": "repeatable=True)\n        await ctx.step(pay"}
    declared["ctx.step(look_up, kind)"] = "ctx.step(look_up, kind, retry=Retry(attempts=1))"
    declared["    Rejected,\n"] = "    Rejected,\n    Retry,\n"
    assert not checks_named_in(shop.check(declared)) & reads


@pytest.mark.thorough(but=["0"])
@pytest.mark.parametrize("level", [0, 2, 3])
def test_check_passes_a_correct_program_and_predicts_the_stop_of_an_edited_one(shop, level):
    shop.begin(level, ["plain", "mail", "send", "call", "agent_mail", "sleep"])
    assert shop.check() == []

    edit = {'ctx.step(pay, "plain", PAYEE)': 'ctx.step(look_up, "plain")'}
    assert [(finding["level"], finding["agent"]) for finding in shop.check(edit)] == [("problem", "plain/1")]
    assert list(shop.replay(edit)) == ["plain"]
