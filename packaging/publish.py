"""Checks a release, gets its Envoy, and signs and uploads it.

docs/contribute/release.md has the steps.
"""

import argparse
import hashlib
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import envoy
from release import ARCHITECTURES, CHART, CHECKSUMS, ROOT, PackagingError, output

SIGNATURE = f"{CHECKSUMS}.sig"
KEY_VARIABLE = "IKADA_SIGNING_KEY"
PROJECT = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]
VERSION: str = PROJECT["version"]
TAG = f"v{VERSION}"


def check(public_key: Path) -> None:
    """Fails unless the last commit is ready to be released."""
    problems = []
    if TAG not in output("git", "tag", "--points-at", "HEAD").split():
        problems.append(f"The last commit lacks the tag {TAG}.")
    chart = (CHART / "Chart.yaml").read_text().splitlines()
    if not {f"version: {VERSION}", f"appVersion: {VERSION}"} <= set(chart):
        problems.append(f"The chart's version and appVersion must be {VERSION}.")
    newest = (ROOT / "CHANGELOG.md").read_text().partition("\n## ")[2]
    if not re.match(rf"{re.escape(VERSION)} \(\d{{4}}-\d\d-\d\d\)\n", newest):
        problems.append(f'The changelog\'s first section must be "{VERSION} (YYYY-MM-DD)".')
    if not public_key.is_file():
        problems.append(f"The public key {public_key} is missing.")
    try:
        # The workflow builds for this architecture. Without Envoy, the chart would lack an image.
        envoy.require_pinned_file(ARCHITECTURES["amd64"])
    except PackagingError as error:
        problems.append(str(error))
    if problems:
        raise PackagingError("\n  ".join([f"Cargo.toml has the version {VERSION}.", *problems]))
    print(f"The last commit is release {VERSION}.")


def listed_files(packages: Path) -> list[Path]:
    """Returns the files that have a checksum, and fails if one has changed since."""
    files = []
    for line in (packages / CHECKSUMS).read_text().splitlines():
        checksum, _, name = line.partition("  ")
        file = packages / Path(name).name
        with file.open("rb") as content:
            if hashlib.file_digest(content, "sha256").hexdigest() != checksum:
                raise PackagingError(f"{file} does not have the checksum in {CHECKSUMS}.")
        files.append(file)
    return files


def verify(packages: Path, public_key: Path, signature: bytes) -> None:
    flags = ["-verify", str(public_key), "-signature", "/dev/stdin"]
    command = ["openssl", "dgst", "-sha256", *flags, str(packages / CHECKSUMS)]
    if subprocess.run(command, input=signature, check=False).returncode:
        raise PackagingError(f"The public key {public_key} does not verify the signature.")


def sign(packages: Path, public_key: Path) -> None:
    """The private key goes through a pipe, so it is neither on disk nor in a command line."""
    if not (key := os.environ.get(KEY_VARIABLE)):
        raise PackagingError(f"Set {KEY_VARIABLE} to the text of the private key, in PEM.")
    files = listed_files(packages)
    command = ["openssl", "dgst", "-sha256", "-sign", "/dev/stdin", str(packages / CHECKSUMS)]
    signed = subprocess.run(command, input=key.encode(), stdout=subprocess.PIPE, check=True)
    verify(packages, public_key, signed.stdout)
    (packages / SIGNATURE).write_bytes(signed.stdout)
    print(f"{packages / SIGNATURE} covers {len(files)} files.")


def upload(packages: Path, public_key: Path) -> None:
    check(public_key)
    verify(packages, public_key, (packages / SIGNATURE).read_bytes())
    files = [*listed_files(packages), packages / CHECKSUMS, packages / SIGNATURE]
    source = f"{PROJECT['repository']}/blob/{TAG}"
    notes = (
        f"Read the [changelog]({source}/CHANGELOG.md) before you upgrade, and "
        f"[verify your download]({source}/docs/operate/packages.md#verify-a-download)."
    )
    flags = ["--draft", "--verify-tag", f"--title=Ikada {VERSION}", f"--notes={notes}"]
    print(output("gh", "release", "create", TAG, *flags, *files), end="")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("step", choices=("check", "envoy", "sign", "upload"))
    parser.add_argument("--packages", type=Path, required=True, metavar="DIR")
    parser.add_argument("--public-key", type=Path, required=True, metavar="FILE")
    parser.add_argument("--arch", choices=ARCHITECTURES, default="amd64")
    parser.add_argument("--envoy", type=Path, metavar="FILE", help="where the step envoy puts it")
    parser.add_argument("--envoy-releases", default=envoy.RELEASES, metavar="URL")
    options = parser.parse_args()
    if options.step == "check":
        check(options.public_key)
    elif options.step == "envoy":
        if not options.envoy:
            parser.error("the step envoy needs --envoy")
        architecture = ARCHITECTURES[options.arch]
        envoy.download(architecture, options.envoy_releases, options.envoy.absolute())
    elif options.step == "sign":
        sign(options.packages, options.public_key)
    else:
        upload(options.packages.resolve(), options.public_key)


if __name__ == "__main__":
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(f"publish: {error.cmd[0]} failed. {error.stderr or ''}")
    except (PackagingError, OSError) as error:
        sys.exit(f"publish: {error}")
