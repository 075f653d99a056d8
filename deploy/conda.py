#!/usr/bin/env python3
"""Installs packages of conda-forge with rattler, the conda project's library. deploy/packages.sh runs this script.

usage: deploy/conda.py PACKAGE=VERSION... DIR

Each download must match the SHA-256 in the channel's index. No script of a package is run.
"""

import asyncio
import os
import sys

import rattler


async def install(packages, directory):
    host = rattler.VirtualPackage.detect()
    records = await rattler.solve(["conda-forge"], packages, virtual_packages=host)
    for record in records:
        if not record.sha256:
            raise ValueError(f"the index has no SHA-256 for {record.file_name}")

    await rattler.install(records, directory, execute_link_scripts=False, show_progress=False)


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)

    try:
        asyncio.run(install(sys.argv[1:-1], sys.argv[-1]))
    except Exception as error:  # rattler's errors have no common base class.
        sys.exit(f"conda-forge: {error}")

    # Skip Python's shutdown, during which rattler's threads would still be running.
    os._exit(0)
