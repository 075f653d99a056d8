#!/usr/bin/env python3
"""Usage: schedule.py SEED

Prints the rounds of system.sh, one per line, with the fields of `Round`.
"""

import itertools
import random
import sys
from typing import NamedTuple

ROUNDS = 500
CONTROL_PLANE = ["n1", "n2", "n3"]
HOSTS = [*CONTROL_PLANE, "n4"]

# The operations, and for how many seconds after their start a fault is likely to hit them.
OPERATIONS = {
    "deploy": 15,
    "deploy_without_client": 15,
    "deploy_crash": 15,
    "roll_back": 10,
    "roll_back_with_data": 15,
    "back_up": 5,
    "restore": 7,
    "copy": 10,
    "undelete": 2,
    "revoke_access": 1,
    "move": 10,
    "rotate_encryption_key": 7,
    "rotate_certificates": 3,
    "rotate_ca": 90,
    "rotate_service_account_key": 60,
    "change_setting": 25,
    "upgrade": 70,
    "replace_host": 20,
}
FAULTS = [
    *["power_cut"] * 3,
    *["frozen"] * 2,
    "unplugged",
    "partition",
    "inbound_partition",
    "outbound_partition",
    "full_disk",
    "bucket_outage",
    "bucket_loss",
]

# No repair brings back what these operations need: a backup, or the trash, which a full disk empties.
MILDER_FAULTS = {
    ("restore", "bucket_loss"): "bucket_outage",
    ("roll_back_with_data", "bucket_loss"): "bucket_outage",
    ("copy", "bucket_loss"): "bucket_outage",
    ("undelete", "full_disk"): "power_cut",
}

NODE_DAEMONS = ["host-agent", "node-agent", "proxy", "dns"]
CONTROL_PLANE_DAEMONS = ["store", "apiserver", "scheduler", "controller-manager", "ingress"]

# Shorter than a failover, longer than one, and long enough to need a Problem.
DURATIONS_S = [5, 45, 45, 150]


class Round(NamedTuple):
    operation: str
    target: str
    """The host that the operation is about."""
    operator: str
    """Another host, of the control plane, which runs the command."""
    fault: str
    victims: str
    """Hosts with commas between them, `database` for the host that has it, or `-`."""
    delay_s: int
    duration_s: int
    daemon: str
    """The one that freezes, or `-`."""


def deal(rng, items):
    """Yields each item once before any comes again, so that a short run has them all."""
    while True:
        yield from rng.sample(list(items), len(items))


def choose_victims(rng, fault):
    if fault.startswith("bucket"):
        return "-"
    if fault in ("power_cut", "unplugged") and rng.random() < 0.3:
        return ",".join(sorted(rng.sample(HOSTS, rng.randint(2, 4))))
    return rng.choice([*HOSTS, "database"])


def rounds(seed):
    rng = random.Random(seed)
    for operation, fault in zip(deal(rng, OPERATIONS), deal(rng, FAULTS)):
        fault = MILDER_FAULTS.get((operation, fault), fault)
        target = rng.choice(HOSTS)
        operator = rng.choice([host for host in CONTROL_PLANE if host != target])
        victims = choose_victims(rng, fault)
        daemons = NODE_DAEMONS + (CONTROL_PLANE_DAEMONS if victims in CONTROL_PLANE else [])
        daemon = rng.choice(daemons) if fault == "frozen" else "-"

        delay_s = rng.randint(0, OPERATIONS[operation])
        yield Round(operation, target, operator, fault, victims, delay_s, rng.choice(DURATIONS_S), daemon)


if __name__ == "__main__":
    for fields in itertools.islice(rounds(int(sys.argv[1])), ROUNDS):
        print(*fields)
