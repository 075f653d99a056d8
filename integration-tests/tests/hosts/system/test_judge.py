"""Tests the judge and the schedule of system.sh, without a cluster."""

import itertools
import unittest

import judge
import schedule


def timeline(*events):
    return judge.Timeline(["0 round", "0 database n1", *events])


def fault(name, victims):
    return [f"100 broken {name} {victims}", f"300 repaired {name} {victims}"]


class JudgeTest(unittest.TestCase):
    def test_only_a_restore_excuses_a_lost_commit(self):
        restored = timeline("10 recovery_point", "20 started restore n2", "30 succeeded restore")
        commits = [(5, "kept"), (9, "early"), (15, "given up"), (31, "late"), (50, "after the audit")]
        self.assertEqual(judge.lost(commits, {"kept"}, 50, restored.given_up), [9, 31])

    def test_site_may_fail_only_without_its_database_or_a_quorum(self):
        for events, moment, is_excused in [
            (fault("power_cut", "n2"), 99, False),
            (fault("power_cut", "n2"), 110, True),
            (fault("power_cut", "n2,n4"), 200, False),
            (fault("power_cut", "n2,n3"), 200, True),
            (fault("power_cut", "n1"), 350, True),
            (fault("power_cut", "n1"), 450, False),
            (fault("full_disk", "n1"), 450, True),
            ([*fault("full_disk", "n1"), "400 converged"], 450, False),
            (fault("bucket_loss", "-"), 110, False),
            (["50 destroyed n3", *fault("frozen", "n2")], 200, True),
            (["10 started move n2", "50 succeeded move"], 40, True),
            (["10 deleted", "30 started undelete n2", "50 succeeded undelete"], 20, True),
            (["10 deleted", "30 started undelete n2", "50 succeeded undelete"], 90, False),
            (["10 started upgrade n2"], 40, False),
            (["10 started deploy_crash n2"], 40, False),
        ]:
            failures = judge.unexcused_failures(timeline(*events), [(moment, "failed")])
            self.assertEqual(not failures, is_excused, (events, moment))

    def test_lasting_outage_needs_a_problem_while_a_host_can_report(self):
        visits = [(moment, "failed") for moment in range(100, 300)]
        opened = {"time": 200, "opened": [{"name": "a"}], "closed": []}
        closed = {"time": 250, "opened": [], "closed": [{"name": "a"}]}

        for victims, messages, is_violated in [
            ("n1", [], True),
            ("n1", [opened], False),
            ("n1", [{**opened, "time": 240}], True),
            ("n1", [opened, closed], True),
            ("n1,n2,n3", [], False),
        ]:
            undetected = judge.undetected_failures(timeline(*fault("power_cut", victims)), visits, messages)
            self.assertEqual(bool(undetected), is_violated, (victims, messages))

    def test_deleted_app_needs_a_problem_only_once_it_is_back(self):
        visits = [(moment, "failed") for moment in range(100, 300)]

        for undeleted, is_violated in [(250, False), (150, True)]:
            events = timeline("100 deleted", "110 started undelete n2", f"{undeleted} succeeded undelete")
            self.assertEqual(bool(judge.undetected_failures(events, visits, [])), is_violated, undeleted)

    def test_seed_repeats_a_schedule_that_has_every_operation(self):
        count = len(schedule.OPERATIONS)
        first, again, other = (list(itertools.islice(schedule.rounds(seed), count)) for seed in (1, 1, 2))
        self.assertEqual(first, again)
        self.assertNotEqual(first, other)
        self.assertEqual({round.operation for round in first}, set(schedule.OPERATIONS))
