#!/usr/bin/env python3
"""Lists the third-party software in a release: a CycloneDX SBOM, and the licence notices. deploy/release.sh runs it."""

import argparse
import json
import os
import re
import subprocess
import sys
from dataclasses import dataclass, field
from email.parser import HeaderParser
from pathlib import Path
from urllib.parse import quote

REPOSITORY = Path(__file__).resolve().parent.parent
# `ironclad` embeds the other two.
BINARY_CRATES = ["ironclad", "ironclad-pause", "ironclad-demo"]
NOTICE_NAME = re.compile(r"(licen[cs]e|copying|copyright|notice|patents)([-_.].*)?(?<!\.go)(?<!\.rs)", re.IGNORECASE)

PREAMBLE = """Third-party software in Ironclad {version} for {arch}

The ironclad binary contains the Rust crates and npm packages below, and kubectl and Helm the Go modules. Each is
unmodified, and its source code is available under the same name and version from crates.io, npm or the Go module proxy.

The binary also contains Rust's standard library (MIT OR Apache-2.0, copyright The Rust Project Contributors).
Its pause and demo images are linked statically with the GNU C Library (LGPL-2.1-or-later, copyright Free
Software Foundation, Inc.). Their source code is in deploy/images, from which they can be linked again.

The node image also contains Debian packages. Their notices are in its /usr/share/doc/PACKAGE/copyright.
"""


@dataclass
class Component:
    """A crate, an npm package, a Go module or a Debian package."""

    name: str
    version: str
    purl: str
    license: str | None = None
    authors: list[str] = field(default_factory=list)
    source_dir: Path | None = None


def output(*command, **variables):
    environment = os.environ | variables
    return subprocess.run(command, cwd=REPOSITORY, env=environment, check=True, stdout=subprocess.PIPE, text=True).stdout


def crates(target):
    """Returns the crates that are linked into the binary, without those of tests, build scripts and macros."""
    packages = [f"--package={name}" for name in BINARY_CRATES]
    tree = output("cargo", "tree", "--locked", *packages, "--target", target, "--edges=normal,no-proc-macro", "--prefix=none")
    linked = {tuple(line.split()[:2]) for line in tree.splitlines()}
    metadata = json.loads(output("cargo", "metadata", "--locked", "--format-version=1", "--filter-platform", target))

    for crate in metadata["packages"]:
        name, version = crate["name"], crate["version"]
        if crate["source"] and (name, f"v{version}") in linked:
            # Older crates write "MIT/Apache-2.0".
            expression = crate["license"] and re.sub(r" */ *", " OR ", crate["license"])
            source_dir = Path(crate["manifest_path"]).parent
            yield Component(name, version, f"pkg:cargo/{name}@{quote(version)}", expression, crate["authors"], source_dir)


def npm_packages():
    """Returns the packages of the console's terminal and editor, without the bundler."""
    installed = Path(output("deploy/console/build.sh").strip())
    for path, package in json.loads((installed / "package-lock.json").read_text())["packages"].items():
        if path and not package.get("dev"):
            name, version = path.rpartition("node_modules/")[2], package["version"]
            yield Component(name, version, f"pkg:npm/{quote(name)}@{version}", package["license"], source_dir=installed / path)


def go_modules(directory, package, arch):
    """Returns the modules that are linked into a package of the Go module in `directory`."""
    template = "{{with .Module}}{{if not .Main}}{{.Path}} {{.Version}} {{.Dir}}{{end}}{{end}}"
    listing = output("go", "-C", directory, "list", "-deps", "-f", template, package, GOOS="linux", GOARCH=arch, CGO_ENABLED="0")
    for line in sorted(set(listing.splitlines())):
        name, version, source_dir = line.split(" ", 2)
        yield Component(name, version, f"pkg:golang/{name}@{quote(version)}", source_dir=Path(source_dir))

    version, root = output("go", "-C", directory, "env", "GOVERSION", "GOROOT").splitlines()
    version = version.split()[0].removeprefix("go")
    yield Component("stdlib", version, f"pkg:golang/stdlib@{version}", "BSD-3-Clause", ["The Go Authors"], Path(root))


def debian_packages(status_file):
    for paragraph in status_file.read_text().strip().split("\n\n"):
        fields = HeaderParser().parsestr(paragraph)
        name, version = fields["Package"], fields["Version"]
        yield Component(name, version, f"pkg:deb/debian/{name}@{quote(version)}?arch={fields['Architecture']}")


def notice_texts(component):
    """Returns the licence files of a component, including those of the code that it bundles, such as jemalloc."""
    paths = []
    for directory, _, names in os.walk(component.source_dir):
        paths += [Path(directory, name) for name in names if NOTICE_NAME.fullmatch(name)]
        # Most of Go's distribution is the compiler.
        if component.name == "stdlib":
            break
    if paths:
        return [path.read_text(errors="replace").strip() for path in sorted(paths)]

    if not component.license:
        sys.exit(f"error: {component.name} {component.version} states no licence. Ask its authors, or replace it.")
    authors = ", ".join(component.authors) or f"the authors of {component.name}"
    return [f"Copyright {authors}. Licensed under {component.license}. Its package includes no licence file."]


def notices(components, arguments):
    """Returns each distinct text once, after the components to which it applies."""
    users_by_text = {}
    for component in components:
        for text in notice_texts(component):
            users_by_text.setdefault(text, set()).add(f"{component.name} {component.version}")

    sections = [PREAMBLE.format(version=arguments.version, arch=arguments.arch)]
    for text, users in users_by_text.items():
        sections.append("\n".join(["=" * 80, *sorted(users), "-" * 80, text, ""]))
    return "\n".join(sections)


def sbom(parts, arguments):
    """Returns a CycloneDX document. A property of each component says which of `parts` has it."""

    def describe(component):
        entry = {"type": "library", "name": component.name, "version": component.version, "purl": component.purl}
        return entry | ({"licenses": [{"expression": component.license}]} if component.license else {})

    release = {"type": "application", "name": f"ironclad-linux-{arguments.arch}", "version": arguments.version}
    components = [
        describe(component) | {"properties": [{"name": "ironclad:part-of", "value": part}]}
        for part, members in parts.items()
        for component in members
    ]
    return {"bomFormat": "CycloneDX", "specVersion": "1.6", "metadata": {"component": release}, "components": components}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    for option in ["--version", "--arch", "--target"]:
        parser.add_argument(option, required=True)
    for option in ["--dpkg-status", "--sbom", "--notices"]:
        parser.add_argument(option, required=True, type=Path)
    arguments = parser.parse_args()

    parts = {
        "ironclad": [*crates(arguments.target), *npm_packages()],
        "kubectl": list(go_modules("deploy/kubectl", ".", arguments.arch)),
        "helm": list(go_modules("deploy/helm", "tool", arguments.arch)),
        "node-image": list(debian_packages(arguments.dpkg_status)),
    }
    arguments.sbom.write_text(json.dumps(sbom(parts, arguments), indent=2) + "\n")
    arguments.notices.write_text(notices(parts["ironclad"] + parts["kubectl"] + parts["helm"], arguments))


if __name__ == "__main__":
    main()
