#!/usr/bin/env python3
"""Usage: judge.py DIR

Reads what system.sh and its clients have recorded, and prints a summary and a line for each violation of an invariant:

- durability: no acknowledged API write or database commit is lost, except what a restore gives up.
- availability: the site responds while a quorum and the database's host are well.
- detection: a lasting outage has an open Problem.
- convergence: after the repair, the cluster recovers without help, and leaves nothing behind.

It knows which faults were injected, and nothing that the cluster says about itself except its notifications. Times are
whole seconds since the epoch.
"""

import json
import math
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path

CONTROL_PLANE = {"n1", "n2", "n3"}

# A visit is recorded when it ends, which can be this long after it began.
VISIT_TIMEOUT_S = 10

# For how long visits may fail after any host breaks or returns, until the address and the endpoints have moved.
FAILOVER_S = 15

# How long a host may take to run its pods again. DiskPressure lasts five minutes longer than its cause.
RECOVERY_S = 90
DISK_PRESSURE_S = 300

# An outage of this length needs a Problem.
DETECTION_S = 120

# These stop the database. The commands return before PostgreSQL has replayed its WAL.
RESTORING_OPERATIONS = {"restore", "roll_back_with_data"}
DISRUPTIVE_OPERATIONS = {"move", "undelete", *RESTORING_OPERATIONS}
DATABASE_START_S = 30

# These keep a host from sending a notification.
SILENCING_FAULTS = {"power_cut", "unplugged", "destroyed"}


@dataclass
class Period:
    start: int
    end: float = math.inf

    def covers(self, moment, extension_s=0):
        return self.start <= moment <= self.end + extension_s


@dataclass
class Fault:
    name: str
    victims: set
    period: Period

    def recovery_s(self):
        return RECOVERY_S + (DISK_PRESSURE_S if self.name == "full_disk" else 0)

    def is_failing_over(self, moment):
        edges = [self.period.start, self.period.end] if self.victims else []
        return any(edge <= moment <= edge + FAILOVER_S + VISIT_TIMEOUT_S for edge in edges)


@dataclass
class Round:
    """It ends when the cluster has converged, and so do the excuses that it gives."""

    period: Period
    database_hosts: set = field(default_factory=set)
    faults: list = field(default_factory=list)
    downtime: Period | None = None
    deletes_app: bool = False

    def excuses_failure(self, moment):
        if not self.period.covers(moment, VISIT_TIMEOUT_S):
            return False
        if self.downtime and self.downtime.covers(moment, DATABASE_START_S):
            return True
        if any(fault.is_failing_over(moment) for fault in self.faults):
            return True

        active = [fault for fault in self.faults if fault.period.covers(moment, fault.recovery_s())]
        unwell = {host for fault in active for host in fault.victims}
        return bool(unwell & self.database_hosts) or len(unwell & CONTROL_PLANE) >= 2

    def needs_no_problem(self, moment):
        if self.deletes_app and self.downtime.covers(moment):
            return True

        active = [fault for fault in self.faults if fault.name in SILENCING_FAULTS and fault.period.covers(moment)]
        return CONTROL_PLANE <= {host for fault in active for host in fault.victims}


class Timeline:
    def __init__(self, lines):
        self.rounds = []
        self.given_up = []
        self.divergences = []
        self.audit_time = 0
        for line in lines:
            moment, *event = line.split()
            self.add(int(moment), event)

    def add(self, moment, event):
        current = self.rounds[-1] if self.rounds else None
        match event:
            case ["round", *_]:
                self.rounds.append(Round(Period(moment)))
            case ["database", host]:
                current.database_hosts.add(host)
            case ["converged"]:
                current.period.end = moment
            case ["diverged", *what]:
                self.divergences.append(f"{' '.join(what)} failed at {clock(moment)}")
            case ["audited"]:
                self.audit_time = moment

            case ["broken", name, victims]:
                current.faults.append(Fault(name, set(victims.split(",")) - {"-"}, Period(moment)))
            case ["repaired", *_]:
                current.faults[-1].period.end = moment
            case ["destroyed", host]:
                current.faults.append(Fault("destroyed", {host}, Period(moment)))
            case ["succeeded", "replace_host"]:
                current.faults[0].period.end = moment

            case ["recovery_point"]:
                self.given_up.append(Period(moment))
            case ["deleted"]:
                current.downtime = Period(moment)
                current.deletes_app = True
            case ["started", operation, _] if operation in DISRUPTIVE_OPERATIONS:
                current.downtime = current.downtime or Period(moment)
            case ["succeeded", operation] if operation in DISRUPTIVE_OPERATIONS:
                current.downtime.end = moment
                if operation in RESTORING_OPERATIONS:
                    self.given_up[-1].end = moment


def clock(moment):
    return time.strftime("%T", time.localtime(moment))


def describe(moments, what):
    """Yields a sentence for each group of close moments."""
    groups = []
    for moment in sorted(moments):
        if not groups or moment - groups[-1][-1] > FAILOVER_S:
            groups.append([])
        groups[-1].append(moment)

    for group in groups:
        yield f"{len(group)} {what} between {clock(group[0])} and {clock(group[-1])}"


def lost(acknowledged, stored, audit_time, given_up=()):
    """Returns the times of the missing ones among pairs of a time and an ID."""
    missing = [moment for moment, name in acknowledged if moment < audit_time and name not in stored]
    return [moment for moment in missing if not any(period.covers(moment) for period in given_up)]


def unexcused_failures(timeline, visits):
    failures = [moment for moment, result in visits if result != "ok"]
    judged = [moment for moment in failures if moment >= timeline.rounds[0].period.start]
    return [moment for moment in judged if not any(round.excuses_failure(moment) for round in timeline.rounds)]


def has_open_problem(messages, moment):
    open_problems = set()
    for message in messages:
        if message["time"] <= moment:
            open_problems -= {(entry.get("namespace"), entry["name"]) for entry in message["closed"]}
            open_problems |= {(entry.get("namespace"), entry["name"]) for entry in message["opened"]}
    return bool(open_problems)


def undetected_failures(timeline, visits, messages):
    undetected = []
    outage_start = None
    for moment, result in visits:
        if result == "ok" or any(round.needs_no_problem(moment) for round in timeline.rounds):
            outage_start = None
        elif outage_start is None:
            outage_start = moment
        elif moment - outage_start > DETECTION_S and not has_open_problem(messages, moment):
            undetected.append(moment)
    return undetected


def main(directory):
    def lines(name):
        # A client may be in the middle of a line.
        return (directory / name).read_text().split("\n")[:-1]

    def records(name):
        return [(int(float(line.split()[0])), line.split()[1]) for line in lines(name)]

    def losses(name, acknowledged, given_up=()):
        if not acknowledged or not (directory / name).exists():
            return [f"{name} could not be checked"]
        moments = lost(acknowledged, set(lines(name)), timeline.audit_time, given_up)
        return list(describe(moments, f"are missing in {name}, acknowledged"))

    timeline = Timeline(lines("timeline"))
    visits = records("visits/shop")
    writes = records("writes")
    messages = [json.loads(line) for line in lines("messages")]

    durability = losses("stored-commits", records("commits"), timeline.given_up)
    for host in sorted(CONTROL_PLANE):
        durability += losses(f"stored-writes-{host}", writes)

    violations = {
        "durability": durability,
        "availability": describe(unexcused_failures(timeline, visits), "visits failed"),
        "detection": describe(undetected_failures(timeline, visits, messages), "visits failed without a Problem"),
        "convergence": timeline.divergences,
    }
    failed = sum(result != "ok" for _, result in visits)
    print(f"# so far {len(writes)} writes, {len(visits)} visits of which {failed} failed, {len(messages)} notifications")
    for invariant, sentences in violations.items():
        for sentence in sentences:
            print(f"VIOLATED {invariant}: {sentence}")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
