"""`cleancut check` merges the equal findings of a kind's agents."""

from itertools import permutations

from participant.testing.check.report import Finding, Report


def test_a_merged_finding_does_not_depend_on_the_order_of_failures():
    for agents in permutations(["desk/a", "desk/b", "desk/b"]):
        report = Report()
        for agent in agents:
            report.add("problem", agent, f"the turn of {agent} fails")
        assert report.findings == [Finding("problem", "desk/a", "the turn of desk/a fails", count=2)]
