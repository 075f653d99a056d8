#!/usr/bin/env python3
"""Prints the functions that a one-node cluster runs while it starts and idles, in that order.

usage: deploy/trace-functions.py BINARY [SECONDS]

The linker puts these next to each other, so that an idle host has few pages of code in memory. BINARY is an
x86-64 `ironclad` with symbols. The script needs root and a node's packages, and uses a network namespace.

It writes a breakpoint over the first byte of each function, and takes it back when that function is reached.
"""

import ctypes
import os
import signal
import subprocess
import sys
import tempfile
import threading
from dataclasses import dataclass
from pathlib import Path

# Long enough for all that runs once a minute.
DEFAULT_SECONDS = 150

# The rest are from <sched.h>, <sys/ptrace.h>, <sys/reg.h> and <sys/wait.h>.
CLONE_NEWNET = 0x40000000
TRACEME, PEEKUSER, POKEUSER, CONT, DETACH, SETOPTIONS = 0, 3, 6, 7, 17, 0x4200
TRACE_FORK_VFORK_CLONE_EXEC = 0x1E
EXIT_KILL = 0x100000
EVENT_EXEC = 4
RIP_OFFSET = 16 * 8
WAIT_FOR_THREADS = 0x40000000
BREAKPOINT = 0xCC

NETWORK = """
link set lo up
link add eth0 up type veth peer name eth1
link set eth1 up
address add 192.0.2.1/24 dev eth0
route add default via 192.0.2.254
"""

libc = ctypes.CDLL(None, use_errno=True)
libc.ptrace.argtypes = [ctypes.c_long] * 4
libc.ptrace.restype = ctypes.c_long


@dataclass
class Function:
    """A function's symbols, and the byte that its breakpoint has replaced."""

    names: list[str]
    first_byte: bytes


def read_symbols(binary: Path) -> dict[int, list[str]]:
    """Returns the names of the functions by their offset. Functions that the linker has merged share one."""
    listing = subprocess.check_output(["readelf", "--symbols", "--wide", binary], text=True)
    symbols: dict[int, list[str]] = {}
    for fields in map(str.split, listing.splitlines()):
        if len(fields) == 8 and fields[3] == "FUNC" and fields[6] != "UND":
            symbols.setdefault(int(fields[1], 16), []).append(fields[7])
    return symbols


def set_breakpoints(pid: int, symbols: dict[int, list[str]]) -> dict[int, Function]:
    """Returns the functions by their address in the process."""
    base = int(Path(f"/proc/{pid}/maps").read_text().split("-", 1)[0], 16)
    start = min(symbols)
    functions = {}

    with open(f"/proc/{pid}/mem", "r+b") as memory:
        memory.seek(base + start)
        code = bytearray(memory.read(max(symbols) + 1 - start))
        for offset, names in symbols.items():
            functions[base + offset] = Function(names, bytes([code[offset - start]]))
            code[offset - start] = BREAKPOINT
        memory.seek(base + start)
        memory.write(code)

    return functions


def clear_breakpoint(thread: int, functions: dict[int, Function]) -> Function:
    """Lets a thread that has hit a breakpoint run its function, and returns that."""
    address = libc.ptrace(PEEKUSER, thread, RIP_OFFSET, 0) - 1
    with open(f"/proc/{thread}/mem", "r+b", buffering=0) as memory:
        os.pwrite(memory.fileno(), functions[address].first_byte, address)
    libc.ptrace(POKEUSER, thread, RIP_OFFSET, address)
    return functions[address]


def trace(command: list[str], symbols: dict[int, list[str]], seconds: int) -> list[str]:
    """Runs the command for that long, and returns the functions that it has reached."""
    process = subprocess.Popen(command, stdout=sys.stderr, preexec_fn=lambda: libc.ptrace(TRACEME, 0, 0, 0))
    os.waitpid(process.pid, 0)
    libc.ptrace(SETOPTIONS, process.pid, 0, TRACE_FORK_VFORK_CLONE_EXEC | EXIT_KILL)
    functions = set_breakpoints(process.pid, symbols)
    libc.ptrace(CONT, process.pid, 0, 0)

    timer = threading.Timer(seconds, os.kill, [process.pid, signal.SIGTERM])
    timer.daemon = True
    timer.start()
    reached: dict[str, None] = {}

    while True:
        thread, status = os.waitpid(-1, WAIT_FOR_THREADS)
        if not os.WIFSTOPPED(status):
            if thread == process.pid:
                break
            continue

        # A child has the breakpoints until it runs another binary. Each new thread starts with SIGSTOP.
        event = status >> 16
        received = os.WSTOPSIG(status)
        if received == signal.SIGTRAP and event == 0:
            names = clear_breakpoint(thread, functions).names
            if not timer.finished.is_set():
                reached.update(dict.fromkeys(names))
        forwarded = 0 if received in (signal.SIGTRAP, signal.SIGSTOP) else received
        libc.ptrace(DETACH if event == EVENT_EXEC else CONT, thread, 0, forwarded)

    if not timer.finished.is_set():
        sys.exit("error: the cluster has exited early. Its output is above.")
    return list(reached)


def main() -> None:
    if len(sys.argv) not in (2, 3) or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    binary = Path(sys.argv[1]).resolve()
    seconds = int(sys.argv[2]) if len(sys.argv) == 3 else DEFAULT_SECONDS

    symbols = read_symbols(binary)
    if not symbols:
        sys.exit(f"error: {binary} has no symbols. Build it with '-C strip=none'.")
    if libc.unshare(CLONE_NEWNET) != 0:
        sys.exit("error: cannot create a network namespace. Run this script as root.")
    subprocess.run(["ip", "-batch", "-"], input=NETWORK, text=True, check=True)

    # The name is short because of the limit on socket paths.
    with tempfile.TemporaryDirectory(prefix="ic") as data_dir:
        try:
            names = trace([str(binary), "up", "--data-dir", data_dir], symbols, seconds)
        finally:
            subprocess.run([binary, "down", "--purge", "--force", "--data-dir", data_dir], stdout=sys.stderr, check=True)
    print("\n".join(names))


if __name__ == "__main__":
    main()
